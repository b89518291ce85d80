"""What only the resume of a custom loop needs. `nnlo.resume` describes all steps in order."""
