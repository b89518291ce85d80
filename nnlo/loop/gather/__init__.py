"""The differentiable all-gathers of a custom loop, `Run.gather` and `nnlo.gather`, and synchronised BatchNorm."""
