"""Marks for tests of what needs a later torch than the lowest that pyproject.toml allows."""

import pytest
import torch

needs_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="Muon needs torch 2.9")
needs_fsdp_on_cpus = pytest.mark.skipif(torch.__version__ < "2.7", reason="FSDP2 needs torch 2.7 on CPUs")
TORCH_MUON = getattr(torch.optim, "Muon", None)
