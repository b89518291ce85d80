"""The rows of the global batch in an own loop: `Run.gather` and `nnlo.gather`."""
