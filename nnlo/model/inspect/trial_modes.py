"""Readies a model for a trial pass that may be differentiated: without noise, and without weights that hide a term."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.rng import isolated_rng

#: The functions that drop elements, with the position and the name of the probability among their arguments.
_DROPOUTS: dict[Any, tuple[int, str]] = {
    F.scaled_dot_product_attention: (4, "dropout_p"),
    torch.dropout: (1, "p"),
    torch.dropout_: (1, "p"),
}
#: What stands for a uniform number between 0 and 1, and for a standard normal one. Neither is a special value.
_UNIFORM = 0.6
_NORMAL = 0.5
#: Further draws are real, since a loop may draw until it gets a number that it likes.
_MOST_DRAWS = 10_000
#: The standard deviation of the values that replace weights of zero.
_FILLING = 0.05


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


def switch_off_scripted_dropout(module: nn.Module) -> None:
    """Put the dropout layers of TorchScript, which `WithoutNoise` cannot see, in eval mode. The caller undoes it."""
    for layer in module.modules():
        if isinstance(layer, getattr(torch.jit, "ScriptModule", ())) and "Dropout" in str(layer.original_name):
            layer.training = False


@torch.no_grad()
def change_weights(module: nn.Module, shift: float, shifted: Container[Tensor] = frozenset()) -> None:
    """Fill the trainable weights that are all zero, and change those not yet `shifted` by that share, always alike."""
    trainable = [one for one in module.parameters() if one.requires_grad and one.layout is torch.strided]
    with isolated_rng(0):
        for weights in trainable:
            if weights.numel() and not (weights[(0,) * weights.dim()] or weights.any()):
                weights.normal_(std=_FILLING)
    if shift:
        with isolated_rng(0):
            for weights in trainable:
                if weights not in shifted:
                    weights.addcmul_(weights, torch.randn_like(weights), value=shift)


class WithoutNoise(TorchFunctionMode):
    """Within it, torch's dropout drops nothing, and its common random functions give all elements the same number.

    So a sample gets the same noise wherever it lies in a batch. A random permutation is a rotation.

    Attributes:
        epsilon: The precision of the narrowest type in which anything with a gradient has been computed.
    """

    def __init__(self) -> None:
        super().__init__()
        self.epsilon = torch.finfo(torch.float64).eps
        self._draws = 0

    @property
    def has_16_bits(self) -> bool:
        """Whether anything with a gradient has been computed in less than float32."""
        return self.epsilon > torch.finfo(torch.float32).eps

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        args = list(args)
        kwargs = dict(kwargs or {})
        name = getattr(func, "__name__", "")
        if name in _CONSTANTS and self._draws < _MOST_DRAWS:
            self._draws += 1
            kwargs.pop("generator", None)
            states = [(generator, generator.get_state()) for generator in global_generators()]
            drawn = func(*args, **kwargs)  # only for its shape and type, so the generators stay as they are
            for generator, state in states:
                generator.set_state(state)
            with torch.no_grad():
                values = _CONSTANTS[name](*args, **kwargs)
                return drawn.copy_(values) if isinstance(values, Tensor) else drawn.fill_(values)
        if func in _DROPOUTS:
            position, keyword = _DROPOUTS[func]
            if len(args) > position:
                args[position] = 0.0
            else:
                kwargs[keyword] = 0.0
        elif "training" in kwargs and name != "batch_norm":  # torch.nn.functional passes it by name
            kwargs["training"] = False
        result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.requires_grad:
            self.epsilon = max(self.epsilon, torch.finfo(result.dtype).eps)
        return result


def _pick_integer(*args: Any, **kwargs: Any) -> Any:
    return (kwargs["high"] if "high" in kwargs else [arg for arg in args if isinstance(arg, int)][-1]) - 1


def _pick_uniform(tensor: Tensor, a: float = 0.0, b: float = 1.0, **named: float) -> float:
    low = named.get("from", a)
    return low + _UNIFORM * (named.get("to", b) - low)


def _pick_normal(mean: Any = 0.0, std: Any = 1.0, *_: Any, **__: Any) -> Any:
    return mean + _NORMAL * std


#: For torch's random functions by name, what gives the values of the result from their arguments.
_CONSTANTS: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(("rand", "rand_like"), lambda *_, **__: _UNIFORM),
    **dict.fromkeys(("randn", "randn_like"), lambda *_, **__: _NORMAL),
    **dict.fromkeys(("randint", "randint_like"), _pick_integer),
    "uniform_": _pick_uniform,
    "normal": _pick_normal,
    "normal_": lambda tensor, *args, **kwargs: _pick_normal(*args, **kwargs),
    "bernoulli": lambda input, p=None, **_: (input if p is None else p) > 0,
    "bernoulli_": lambda tensor, p=0.5: p > 0,
    "randperm": lambda n, **_: torch.arange(n, device="cpu").roll(1),
    "_sample_dirichlet": lambda concentration: concentration / concentration.sum(-1, keepdim=True),
}
