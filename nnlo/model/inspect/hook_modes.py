"""The model's mode in the hooks between epochs: eval mode, after which every layer trains in its own mode again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from nnlo.errors import TrainingError
from nnlo.model.inspect.uses import record_assignments, record_calls
from nnlo.model.step import eval_mode


class HookModes:
    """Gives each hook within `lend` the model in eval mode, whatever the hook before it has done."""

    def __init__(self) -> None:
        self._model: nn.Module | None = None
        self._trained: dict[str, nn.Module] = {}  # the layers that will go on in training mode

    @contextmanager
    def lend(self, model: nn.Module, trains_on: bool = True) -> Iterator[None]:
        """Eval mode; afterwards every layer has its mode again. Unless the model `trains_on`, hooks may set any."""
        self._model = model
        self._trained = {name: layer for name, layer in model.named_modules() if trains_on and layer.training}
        try:
            with eval_mode(model):
                yield
        finally:
            self._model = None

    @contextmanager
    def follow_hook(self, may_change_training: bool) -> Iterator[None]:
        """The context of one hook. Raises TrainingError if the hook means a layer to go on in eval mode."""
        model = self._model
        if model is None:
            yield
            return
        if may_change_training and self._trained:  # watching takes a global hook, with which torch.export fails
            with self._refuse_single_layers(model):
                yield
        else:
            yield
        if any(layer.training for layer in model.modules()):
            model.eval()

    @contextmanager
    def _refuse_single_layers(self, model: nn.Module) -> Iterator[None]:
        with record_calls() as called, record_assignments() as assigned:
            yield
        switched = {layer for layer in model.modules() if (id(layer), "training") in assigned}
        is_whole = model in switched or switched == set(model.modules()) - {model}  # the root may be a wrapper
        if not model.training and (is_whole or called):  # as for a prediction
            return
        for name, layer in self._trained.items():
            if not layer.training and layer in switched:
                raise TrainingError(
                    f"a callback has changed '{name}.training' of manager.model, which does not reach the workers: to "
                    "train with a layer in eval mode, override the model's train(), or set the mode in its forward"
                )
