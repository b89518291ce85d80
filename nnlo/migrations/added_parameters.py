"""Up to version 0.7.0, only the optimizers' groups in a loop's checkpoint tell of parameters that the run has added."""

from __future__ import annotations

from torch import nn

from nnlo.model.local_state import refuse_parameters, warn_of_parameters
from nnlo.storage.serialize import Tree
from nnlo.tensors.named import name_parameters, saved_name


def check_optimized_names(module: nn.Module, objects: Tree, trains_on: bool) -> None:
    """Refuse saved optimizers with a parameter that the restored `module` lacks; only warn unless it `trains_on`."""
    saved = {saved_name(name) for groups in objects["groups"] for names in groups for name in names if name}
    unknown = saved - name_parameters(module).keys()
    if unknown and trains_on:
        refuse_parameters(added=unknown)
    if unknown:
        warn_of_parameters(added=unknown)
