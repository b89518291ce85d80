"""Tells whether the loss that was given to nnlo is the loss of a Keras model's `compile()`."""

from __future__ import annotations

from typing import Any

from nnlo.keras.backend import import_keras
from nnlo.model import LOSSES, Loss
from nnlo.model.losses import find_keras_loss


def has_compiled_loss(model: Any) -> bool:
    """Whether `compile()` was given a loss. `model.loss` does not tell, since a subclass may assign to it."""
    return _read_compile_arguments(model).get("loss") is not None


def is_compiled_loss(loss: Loss, model: Any) -> bool:
    """Whether `compile()` has `loss` for each output, as a name, a function or an object, and no weights for them."""
    arguments = _read_compile_arguments(model)
    if arguments.get("loss_weights") is not None:
        return False
    try:
        return all(_is_same(loss, compiled) for compiled in import_keras().tree.flatten(arguments.get("loss")))
    except Exception:  # Keras checks a loss only at its first use, so an unused loss may be anything
        return False


def _read_compile_arguments(model: Any) -> dict[str, Any]:
    """The arguments of Keras' own `compile()`; empty if that method has not run."""
    stored = getattr(model, "_compile_config", None)
    return {} if stored is None else dict(stored.config)


def _is_same(loss: Loss, compiled: Any) -> bool:
    if compiled is None or compiled in ("crossentropy", "ce"):  # an output without a loss, or Keras' own choice
        return False
    compiled = import_keras().losses.get(compiled)
    if given := find_keras_loss(loss):
        return given is compiled or _describe(given) == _describe(compiled)
    if loss.name not in LOSSES or loss.function is not LOSSES[loss.name].function:
        return loss.function is compiled
    # A loss by name takes logits or probabilities, whichever the model gives.
    return _describe(compiled, ignored="from_logits") == (loss.name.replace("_", ""), {})


def _describe(loss: Any, ignored: str = "") -> tuple[Any, dict[str, Any]]:
    """A name that the function and the class of a loss of Keras share, and its settings that are not the defaults.

    A loss of the user's stands for itself.
    """
    losses = import_keras().losses
    name = getattr(loss, "__name__", "")
    if name and getattr(losses, name, None) is loss:
        return name.replace("_", ""), {}
    if getattr(losses, type(loss).__name__, None) is not type(loss):
        return loss, {}
    defaults = type(loss)().get_config()
    settings = {key: value for key, value in loss.get_config().items() if key not in ("name", ignored)}
    changed = {key: repr(value) for key, value in settings.items() if repr(value) != repr(defaults.get(key))}
    return type(loss).__name__.lower(), changed
