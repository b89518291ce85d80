"""torch 2.16 has no TorchScript."""

import pytest
import torch

HAS_TORCHSCRIPT = hasattr(torch.jit, "trace")
needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="this torch has no TorchScript")
#: A format of --export that needs no extra: the faster one, where there is a choice.
EXPORT_FORMAT = "torchscript" if HAS_TORCHSCRIPT else "torch-export"
EXPORT_ENDING = "model.torchscript.pt" if HAS_TORCHSCRIPT else "model.pt2"


def load_exported(path):
    """The module in a file of the `EXPORT_FORMAT`."""
    return torch.jit.load(path) if HAS_TORCHSCRIPT else torch.export.load(path).module()
