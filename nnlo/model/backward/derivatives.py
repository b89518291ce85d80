"""Evaluates models and steps that take derivatives themselves, as for forces or the residual of an equation."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from nnlo.tensors.structure import map_tensors

#: Autograd has no class of errors for a tensor without a graph.
_NO_GRAPH = re.compile(r"requires?[ _]grad")
#: For each model, and each function that has evaluated it: whether the function needs autograd.
_needs_autograd: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()


def call_with_derivatives(function: Callable[..., Any], module: nn.Module, *arguments: Any) -> Any:
    """`function(module, *arguments)`; under `no_grad`, with autograd if the function has failed for lack of it."""
    if torch.is_grad_enabled():
        return function(module, *arguments)
    known = _needs_autograd.setdefault(module, WeakIdKeyDictionary())
    # An object that takes no weak reference counts as a new function in each call.
    key = function if type(function).__weakrefoffset__ else partial(function)
    if not known.get(key):
        with torch.enable_grad():  # a call may change its batch, and the copy has to keep `requires_grad`
            spare = arguments if key in known else map_tensors(arguments, Tensor.clone)
        try:
            result = function(module, *arguments)
        except RuntimeError as error:
            if not _NO_GRAPH.search(str(error)):
                raise
            known[key] = True
            arguments = spare
        else:
            known[key] = False
            return result
    with torch.enable_grad():
        return map_tensors(function(module, *arguments), Tensor.detach)
