"""Has a Keras model behave as if torch.distributed had no default group.

With a group, Keras sums the variables of its metrics over all ranks whenever it reads their results, and `evaluate`
and `predict` wrap the model in DDP. Both would wait for ever on a rank that validates or runs a callback alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any, ClassVar

from nnlo.comm.torch_group import count_group_ranks

#: The attributes of a model that `ignore_process_group` sets.
GROUP_ATTRIBUTES = ("ddp_model", "get_metrics_result")


@contextmanager
def ignore_process_group(models: Iterable[Any]) -> Iterator[None]:
    """A context in which these Keras models do not communicate. It may be nested."""
    with ExitStack() as stack:
        for model in models if count_group_ranks() else ():
            attributes = vars(model)
            if attributes.get("ddp_model") is False:  # an outer context has set it
                continue
            earlier = {name: attributes[name] for name in GROUP_ATTRIBUTES if name in attributes}
            stack.callback(_restore, attributes, earlier)
            attributes["ddp_model"] = False  # Keras makes a wrapper if this is None, and calls one if it is true
            attributes.setdefault("get_metrics_result", partial(_read_own_results, model))
        yield


def _restore(attributes: dict[str, Any], earlier: dict[str, Any]) -> None:
    for name in GROUP_ATTRIBUTES:
        del attributes[name]
    attributes.update(earlier)


def _read_own_results(model: Any) -> Any:
    """Call the `get_metrics_result` of the model's class, also a user's, without the sum that Keras has below it.

    The model has the other class only during this call, since a file that a callback saves names the class.
    """
    kind: Any = type(model)
    object.__setattr__(model, "__class__", _derive_ungrouped(kind))
    try:
        return super(_Disguise, model).get_metrics_result()
    finally:
        object.__setattr__(model, "__class__", kind)


class _Disguise:
    """The first base of a derived class. It keeps the user's class from noticing that it has a subclass."""

    _given_class: ClassVar[Any]

    def __init_subclass__(cls) -> None:
        """Skip the user's hook, which may register each subclass or need arguments."""

    def get_metrics_result(self) -> Any:
        """Where `super(type(self), self)` arrives. It means the bases of the user's class, and not that class again."""
        return super(self._given_class, self).get_metrics_result()  # type: ignore[misc]


@cache
def _derive_ungrouped(kind: type) -> Any:
    """A subclass in which the method that all backends share takes the place of the torch backend's."""
    from keras.src.backend.torch.trainer import BaseTrainer, Trainer

    ungrouped = type("Ungrouped", (Trainer,), {"get_metrics_result": BaseTrainer.get_metrics_result})
    return type(kind.__name__, (_Disguise, kind, ungrouped), {"__module__": kind.__module__, "_given_class": kind})
