"""Lazy layers in a custom loop. They get their shapes from the script's first forward pass, or from a checkpoint."""

from __future__ import annotations

from contextlib import ExitStack

from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy

from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.data.loader import mix_seed
from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.objects import LoopObjects
from nnlo.model.inspect.state import has_lazy_tensors
from nnlo.options import build_options
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import list_places
from nnlo.training.config.checkpoint import CheckpointArguments


def seed_lazy_layers(model: nn.Module, seed: int) -> None:
    """Have the model's lazy layers draw their weights from `seed`, so that all workers' first gradients fit them."""
    for number, layer in enumerate(model.modules()):
        if isinstance(layer, LazyModuleMixin) and has_lazy_tensors(layer, recurse=False):
            _SeededStart(layer, mix_seed(seed, number))


class _SeededStart:
    """Two hooks around the one in which a lazy layer initialises itself. They run once."""

    def __init__(self, layer: nn.Module, seed: int) -> None:
        self._seed = seed
        self._stack = ExitStack()
        self._first = layer.register_forward_pre_hook(self._begin, prepend=True)
        self._last = layer.register_forward_pre_hook(self._end)

    def _begin(self, *_: object) -> None:
        self._first.remove()
        self._stack.enter_context(isolated_rng(self._seed))

    def _end(self, *_: object) -> None:
        self._last.remove()
        self._stack.close()


def awaits_first_loss(collectives: Collectives) -> bool:
    """Return whether the training cannot be set up before a forward pass. All workers call this.

    In a run that resumes, the lazy tensors get the checkpoint's shapes instead.
    """
    objects = collectives.state.objects
    owners = [owner for (owner, _), tensor in list_places(nn.ModuleList(objects.list_trained())) if is_lazy(tensor)]
    if collectives.driver.group is None or not owners:
        return False
    source = build_options(CheckpointArguments, collectives.options).source
    earlier = earlier_fingerprint(source, None) if collectives.driver.worker.rank == 0 else None
    shapes = collectives.exchange("starts with lazy layers", earlier and earlier.get("lazy_shapes", []))[0].value
    for tensor, shape in zip(objects.lazy_tensors, shapes or (), strict=False):
        if is_lazy(tensor) and shape is not None:
            tensor.materialize(shape)
            tensor.detach().zero_()
    return shapes is None and all(isinstance(owner, LazyModuleMixin) for owner in owners)


def check_shapes(objects: LoopObjects) -> None:
    """Raise OptionsError if a trained model still has a lazy tensor."""
    for (owner, name), tensor in list_places(nn.ModuleList(objects.list_trained())):
        if is_lazy(tensor):
            raise OptionsError(
                f"'{name}' of the model's {type(owner).__name__} is lazy, and has no shape when the training starts: "
                "run one batch through that layer before run.prepare()"
            )
