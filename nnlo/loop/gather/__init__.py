"""The rows of the global batch in a custom loop: `Run.gather` and `nnlo.gather`."""
