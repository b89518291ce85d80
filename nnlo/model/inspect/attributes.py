"""Lists the plain attributes of a model that may hold state."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from nnlo.model.inspect.walker import MOST_ELEMENTS, SCALARS, is_holder, is_writer
from nnlo.tensors.named import named_owners, saved_name
from nnlo.torch_compat import MODULE_INTERNALS


def list_holders(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """The submodules of the model and its loss modules, and the user's objects in them that hold a tensor, by path."""
    for path, owner in named_owners(model):
        yield saved_name(path), owner
        for name, value in list_attributes(owner).items():
            if type(value) in SCALARS or isinstance(value, (nn.Module, Dataset)) or not is_holder(value):
                continue
            if not is_writer(value) and any(map(list_plain_tensors, list_attributes(value).values())):
                yield saved_name(f"{path}.{name}".lstrip(".")), value


def list_attributes(holder: Any) -> dict[str, Any]:
    """The attributes of an object, without those that every module has."""
    return {name: value for name, value in getattr(holder, "__dict__", {}).items() if name not in MODULE_INTERNALS}


def list_plain_tensors(value: Any) -> list[Tensor]:
    """The dense tensor that an attribute is, or those in its short list, tuple or dict. Parameters do not count."""
    items = [value]
    if type(value) in (list, tuple, dict) and len(value) <= MOST_ELEMENTS:
        items = list(value.values() if isinstance(value, dict) else value)
    return [item for item in items if type(item) is Tensor and item.layout is torch.strided and not item.is_meta]
