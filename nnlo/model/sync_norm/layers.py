"""Gives the BatchNorm layers of a model the statistics of all workers.

A layer runs its own `forward`, whatever a subclass has made of it. Only its calls of `F.batch_norm` are taken over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from nnlo.adapter import adapter_of
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import warn_once
from nnlo.model.global_batch.step_group import StepGroup
from nnlo.model.global_batch.terms.nodes import is_custom
from nnlo.model.sync_norm.statistics import LayerSums, batch_norm
from nnlo.torch_compat import is_compiler_error, is_exporting, outside_compiler


def list_norms(module: nn.Module, includes_plain: bool) -> list[Any]:
    """A model's `SyncBatchNorm` layers, or with `includes_plain` all its BatchNorm layers."""
    layers = adapter_of(module).list_batch_norms()
    return [layer for layer in layers if includes_plain or isinstance(layer, nn.SyncBatchNorm)]


def is_frozen(layer: Any) -> bool:
    """Whether a layer uses its running statistics. Without them, it takes those of the batch in eval mode too."""
    return not layer.training and getattr(layer, "running_mean", None) is not None


class FullGraphError(TrainingError):
    """The user's code is compiled into one graph, which cannot wait for the other workers at a layer."""


class SyncNorms:
    """The layers of a worker's model that add up their statistics in `group`; see `list_norms` and `SyncForward`."""

    def __init__(self, module: nn.Module, group: StepGroup, includes_plain: bool = False, warns: bool = True) -> None:
        adapter = adapter_of(module)
        self._methods = []
        for number, layer in enumerate(list_norms(module, includes_plain), 1):
            of_keras = adapter.pool_statistics(layer, group, number)
            self._methods.append((layer, of_keras or SyncForward(module, layer, group, number, warns).methods))

    @contextmanager
    def synchronize(self) -> Iterator[None]:
        """A context in which the layers use the samples of all workers."""
        try:
            with use_methods(self._methods):
                yield
        except Exception as error:
            if not (is_compiler_error(error) and SyncForward.__name__ in str(error)):
                raise
            raise FullGraphError(
                "torch.compile cannot put a synchronised BatchNorm layer into one graph: drop fullgraph=True, or give "
                "--no-sync-batchnorm"
            ) from error


@contextmanager
def use_methods(methods: Iterable[tuple[object, Mapping[str, Any]]]) -> Iterator[None]:
    """A context in which each of these layers has further attributes."""
    hidden = []
    for layer, attributes in methods:
        hidden += [(vars(layer), name, vars(layer).get(name)) for name in attributes]
        vars(layer).update(attributes)
    try:
        yield
    finally:
        for own, name, method in hidden:
            if method is None:
                own.pop(name, None)
            else:
                own[name] = method


class SyncForward:
    """Stands for the `forward` of a BatchNorm layer, and runs it with the statistics of all workers.

    Args:
        number: The layer's number among those that are synchronised, from 1.
        warns: Whether to warn if the layer does not call `F.batch_norm`.

    Attributes:
        hidden: The `forward` that the user has put on the layer itself; None if it has that of its class.
    """

    def __init__(self, model: nn.Module, layer: Any, group: StepGroup, number: int, warns: bool = True) -> None:
        self._warns = warns
        self._model = model
        self._layer = layer
        self._group = group
        self._number = number
        self.hidden: Callable[..., Any] | None = vars(layer).get("forward")

    @property
    def methods(self) -> dict[str, Any]:
        """What the layer gets as attributes. A copy or a pickle of the layer has none of them."""
        return {
            "forward": self,
            "__getstate__": partial(_read_plain_state, self._layer),
            "__prepare_scriptable__": partial(_check_scriptable, self._layer),
        }

    @property
    def __wrapped__(self) -> Callable[..., Any]:
        """The layer's own `forward`. A lazy layer changes its class."""
        return self.hidden or type(self._layer).forward.__get__(self._layer)

    def __reduce__(self) -> tuple[Any, ...]:
        """For a layer that copies its attributes without `__getstate__`, as one with a parametrization does."""
        return partial, (self.hidden,) if self.hidden else (type(self._layer).forward, self._layer)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        if is_frozen(self._layer) or is_exporting():
            return self.__wrapped__(*arguments, **keywords)
        # The compiler's error quotes the next line, and in a custom loop nnlo cannot catch that error.
        return self._run_with_statistics(*arguments, **keywords)  # drop fullgraph=True, or give sync_batchnorm=False

    @property
    def _is_in_step(self) -> bool:
        """Whether this call is part of a training step. A custom loop's `NormForward` has a wider rule."""
        return (self._layer.training or self._model.training) and self._group.is_in_step

    @outside_compiler
    def _run_with_statistics(self, *arguments: Any, **keywords: Any) -> Any:
        if not self._is_in_step:
            return self.__wrapped__(*arguments, **keywords)
        with without_process_group(self._layer), _GlobalStatistics(self._group, self._number) as mode:
            output = self.__wrapped__(*arguments, **keywords)
        if not mode.has_seen_call:
            has_hidden_code = isinstance(output, Tensor) and output.grad_fn and is_custom(output.grad_fn.name())
            self._report_own_code(mode.has_reduced or bool(has_hidden_code))
        return output

    def _report_own_code(self, has_statistics: bool) -> None:
        """Deal with a layer that has not called `F.batch_norm`. If it `has_statistics`, they may be its part's."""
        if self._warns:
            warn_once(self._describe_own_code())

    def _describe_own_code(self) -> str:
        return (
            f"{type(self._layer).__name__} does not call F.batch_norm, so nnlo cannot give it the statistics of "
            "all workers: call that function, or compute them from nnlo.gather(x)"
        )


def _read_plain_state(layer: nn.Module) -> dict[str, Any]:
    """A layer's state for a copy or a pickle, without the `methods` of its `SyncForward`."""
    state = dict(type(layer).__getstate__(layer))  # type: ignore[no-untyped-call]
    state.pop("__getstate__", None)
    state.pop("__prepare_scriptable__", None)
    forward = state.get("forward")
    if isinstance(forward, SyncForward):
        del state["forward"]
        if forward.hidden:
            state["forward"] = forward.hidden
    return state


def _check_scriptable(layer: nn.Module) -> nn.Module:
    """TorchScript would look for the source of a `SyncForward`."""
    if isinstance(layer.forward, SyncForward):
        raise OptionsError(
            "torch.jit.script cannot compile a synchronised BatchNorm layer: give it copy.deepcopy(model), or call "
            "it after the training"
        )
    return layer


class _GlobalStatistics(TorchFunctionMode):
    """A context in which `F.batch_norm` and `torch.batch_norm` take a batch's statistics from all workers' rows."""

    def __init__(self, group: StepGroup, number: int) -> None:
        super().__init__()
        self._group = group
        self._number = number
        self.has_seen_call = False
        self.has_reduced = False  # whether an operation has taken statistics over more than a single sample

    def __torch_function__(
        self, function: Any, types: Any, arguments: Sequence[Any] = (), keywords: Mapping[str, Any] | None = None
    ) -> Any:
        keywords = keywords or {}
        if function not in _ARGUMENT_NAMES:
            result = function(*arguments, **keywords)
            self.has_reduced |= _reduces_samples(function, arguments, result)
            return result
        self.has_seen_call = True
        given = dict(zip(_ARGUMENT_NAMES[function], arguments, strict=False), **keywords)
        if not given["training"]:
            return function(*arguments, **keywords)
        sums = LayerSums(self._group, self._number, given["eps"], given["input"])
        names = ("input", "running_mean", "running_var", "weight", "bias", "momentum")
        return batch_norm(sums, *(given[name] for name in names))


def _reduces_samples(function: Any, arguments: Sequence[Any], result: Any) -> bool:
    name = getattr(function, "__name__", "")
    if name not in _REDUCTIONS or not (arguments and isinstance(arguments[0], Tensor) and arguments[0].dim() > 1):
        return "batch_norm" in name
    first = result[0] if isinstance(result, tuple) else result
    return bool(first.shape[:1] != arguments[0].shape[:1] or first.dim() == 1)


_REDUCTIONS = {"mean", "sum", "var", "std", "var_mean", "std_mean", "norm", "linalg_vector_norm", "median", "amax"}
_ARGUMENT_NAMES: dict[Any, tuple[str, ...]] = {
    F.batch_norm: ("input", "running_mean", "running_var", "weight", "bias", "training", "momentum", "eps"),
    torch.batch_norm: ("input", "weight", "bias", "running_mean", "running_var", "training", "momentum", "eps"),
}


@contextmanager
def without_process_group(layer: nn.Module) -> Iterator[None]:
    """A context in which a `SyncBatchNorm` calls `F.batch_norm`, as it does where torch has no process group.

    With a group, torch's `forward` refuses CPUs and runs collectives of its own. The layer then gets a class in which
    BatchNorm's `forward` takes the place of that one, below those of the user's subclasses.
    """
    if not (isinstance(layer, nn.SyncBatchNorm) and dist.is_available() and dist.is_initialized()):
        yield
        return
    kind: Any = type(layer)
    layer.__class__ = _derive_ungrouped(kind)
    try:
        yield
    finally:
        layer.__class__ = kind


class _Ungrouped(nn.SyncBatchNorm):
    forward = nn.BatchNorm1d.forward


@cache
def _derive_ungrouped(kind: type) -> type:
    bases = (_Ungrouped,) if kind is nn.SyncBatchNorm else (kind, _Ungrouped)
    return type(kind.__name__, bases, {"__module__": kind.__module__})


class BatchCounts:
    """Reads and writes the `num_batches_tracked` of synchronised layers.

    With `momentum=None`, a layer needs this count to be the number of global batches.
    """

    def __init__(self, layers: Sequence[Any]) -> None:
        self._layers = [layer for layer in layers if getattr(layer, "num_batches_tracked", None) is not None]

    def read(self) -> Tensor:
        """A copy of the counts, on the model's device."""
        counts = [layer.num_batches_tracked for layer in self._layers]
        return torch.stack(counts) if counts else torch.zeros(0, dtype=torch.int64, device="cpu")

    def write(self, counts: Tensor) -> None:
        """Give the layers a result of `read`."""
        for layer, count in zip(self._layers, counts, strict=True):
            layer.num_batches_tracked.copy_(count)
