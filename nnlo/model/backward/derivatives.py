"""Evaluates models and steps that take derivatives themselves, as for forces or the residual of an equation.

Validation and prediction run under `no_grad`, where such a model fails. Autograd for every model would keep all
activations in memory, and turn off the fast path of torch's transformers. No option says that a model needs it.
So a call is tried without autograd, and repeated with it if it fails for lack of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from nnlo.tensors.structure import clone_batch, map_tensors

#: For a tensor without a graph, autograd raises a plain RuntimeError, which only its text tells from other errors.
#: Those must not lead to a second call, which would repeat the side effects of the first.
_NO_GRAPH = re.compile(r"requires?[ _]grad")
#: For each model, and each function that has evaluated it: whether the function needs autograd, so that it fails
#: only once. The keys are weak, so that no model or function is kept alive.
_needs_autograd: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()


def call_with_derivatives(function: Callable[..., Any], module: nn.Module, *arguments: Any) -> Any:
    """Return `function(module, *arguments)`.

    Under `no_grad`, a function that fails for lack of autograd is called again with it, and so are its later calls for
    this module. The result is then detached, so that it holds no graph.
    """
    if torch.is_grad_enabled():
        return function(module, *arguments)
    known = _needs_autograd.setdefault(module, WeakIdKeyDictionary())
    # An object that takes no weak reference counts as a new function in each call.
    key = function if type(function).__weakrefoffset__ else partial(function)
    if not known.get(key):
        # A call that fails may have changed its batch, so the first call keeps a copy, with its `requires_grad`.
        spare = arguments if key in known else clone_batch(arguments)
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
