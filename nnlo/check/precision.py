"""The size that a model's floats have in the real run, which the tensors of the check no longer show."""

from __future__ import annotations

import sys
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn

from nnlo.errors import is_user_file

#: The type that each of a module's methods converts to; `to` has it among its arguments.
_CONVERSIONS = {
    "to": None,
    "float": torch.float32,
    "double": torch.float64,
    "half": torch.float16,
    "bfloat16": torch.bfloat16,
}


class DeclaredTypes:
    """Follows the script's calls of `torch.set_default_dtype`, and its conversions of modules."""

    def __init__(self) -> None:
        self._default = torch.float32
        self._of_modules: WeakKeyDictionary[nn.Module, torch.dtype] = WeakKeyDictionary()

    def install(self) -> None:
        """Have torch's functions report to this object from now on."""
        torch.set_default_dtype = self._follow(torch.set_default_dtype, None)
        for name, dtype in _CONVERSIONS.items():
            setattr(nn.Module, name, self._follow(getattr(nn.Module, name), dtype))

    def _follow(self, function: Any, dtype: torch.dtype | None) -> Any:
        @wraps(function)
        def convert(*args: Any, **kwargs: Any) -> Any:
            given = next((item for item in (dtype, *args, *kwargs.values()) if isinstance(item, torch.dtype)), None)
            if given and is_user_file(sys._getframe(1).f_code.co_filename):  # a library may pass on the check's type
                if args and isinstance(args[0], nn.Module):
                    self._of_modules.update(dict.fromkeys(args[0].modules(), given))
                else:
                    self._default = given
            return function(*args, **kwargs)

        return convert

    def measure_growth(self, model: nn.Module) -> float:
        """By which factor the check enlarges the outputs of a model, which have the type of its last weights."""
        layers = [model, *(layer for layer in model.modules() if list(layer.parameters(recurse=False)))]
        return torch.float64.itemsize / self._of_modules.get(layers[-1], self._default).itemsize
