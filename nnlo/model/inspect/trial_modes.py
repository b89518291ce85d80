"""Switches a model's noise off for a trial pass that may be differentiated, which eval mode does not always allow."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch.nn.functional as F
from torch import nn
from torch.overrides import TorchFunctionMode

#: The position of `dropout_p` among the arguments of `scaled_dot_product_attention`.
_ATTENTION_DROPOUT = 4


@contextmanager
def differentiable_rnns(module: nn.Module) -> Iterator[None]:
    """Have recurrent layers compute as in eval mode, but in training mode: cuDNN has no backward pass otherwise."""
    saved = [(layer, layer.training, layer.dropout) for layer in module.modules() if isinstance(layer, nn.RNNBase)]
    for layer, _, _ in saved:
        layer.training = True
        layer.dropout = 0.0
    try:
        yield
    finally:
        for layer, training, dropout in saved:
            layer.training = training
            layer.dropout = dropout


class WithoutNoise(TorchFunctionMode):
    """Within it, torch's dropout drops nothing and BatchNorm uses its running statistics, also in training mode."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        args = list(args)
        kwargs = dict(kwargs or {})
        if func is F.scaled_dot_product_attention and len(args) > _ATTENTION_DROPOUT:
            args[_ATTENTION_DROPOUT] = 0.0
        elif func is F.scaled_dot_product_attention:
            kwargs["dropout_p"] = 0.0
        elif "training" in kwargs:  # torch.nn.functional passes it by name, however it was given
            kwargs["training"] = False
        return func(*args, **kwargs)
