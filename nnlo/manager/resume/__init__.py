"""The steps of a resume that need a rank's context or the manager. `nnlo.resume` describes all steps in order."""
