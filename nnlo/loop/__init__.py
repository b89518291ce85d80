"""`nnlo.init` and `Run`: distributed training, in any mode, for a script with a custom training loop."""

from nnlo.loop.run import Run, init

__all__ = ["Run", "init"]
