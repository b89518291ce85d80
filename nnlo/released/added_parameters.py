"""Up to version 0.7.0, only the optimizers' groups in a loop's checkpoint tell of parameters that the run has added."""

from __future__ import annotations

from torch import nn

from nnlo.model.local_state import refuse_parameters
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.tensors.named import name_parameters, saved_name


def check_optimized_names(module: nn.Module, objects: Tree) -> None:
    """Raise OptionsError if the saved optimizers had a parameter that the restored `module` does not have."""
    saved = {saved_name(name) for groups in objects["groups"] for names in groups for name in names if name}
    if unknown := saved - name_parameters(module).keys():
        refuse_parameters(added=unknown)
