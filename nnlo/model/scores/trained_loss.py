"""The loss that a model was trained with, by which an evaluation scores it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from nnlo.errors import OptionsError
from nnlo.model.losses import DEFAULT_LOSS, LOSSES, Loss, find_keras_loss, find_loss_name, get_loss
from nnlo.model.manual.trial import TrialStep


class LossKind(StrEnum):
    """How a training has got its loss. `UNKNOWN` is also the loss of a custom loop."""

    UNKNOWN = "unknown"
    DEFAULT = "default"
    NAMED = "named"
    FUNCTION = "function"
    STEP = "step"


@dataclass(frozen=True)
class TrainedLoss:
    """What is known of the loss of a training.

    Attributes:
        name: The name of the built-in loss, or of the user's function or step.
        function: The user's loss or step, as long as this process has it.
    """

    kind: LossKind = LossKind.UNKNOWN
    name: str = ""
    function: Callable[..., Any] | None = None

    @classmethod
    def of(cls, loss: Loss) -> TrainedLoss:
        """The record of a training with this loss, as the user has given it."""
        if training := loss.step.training:
            step = loss.step.function(validates=True)
            given = training.function if isinstance(training, TrialStep) else training
            name = getattr(given, "__name__", type(given).__name__)
            return cls(LossKind.STEP, name, None if isinstance(step, TrialStep) else step)
        if loss.step.prefers_model_loss:
            return cls(LossKind.DEFAULT)
        function = (find_keras_loss(loss) or loss.function) if loss.labels is None else None
        if name := find_loss_name(loss):
            return cls(LossKind.NAMED, name, function)
        return cls(LossKind.FUNCTION, loss.name, function)

    @classmethod
    def read(cls, provenance: Mapping[str, Any]) -> TrainedLoss:
        """What stored weights say. Files without a `loss_kind` tell it by the description of the loss."""
        if "loss_name" in provenance:
            name = str(provenance["loss_name"])
            return cls(LossKind.NAMED if _is_built_in(name) else LossKind.FUNCTION, name)
        description = str(provenance.get("loss", ""))
        if description.startswith("of the step "):
            return cls(LossKind.STEP, description.removeprefix("of the step "))
        name = description.partition(" ")[0]
        kind = provenance.get("loss_kind")
        if kind == LossKind.DEFAULT or (kind is None and name == DEFAULT_LOSS):
            return cls(LossKind.DEFAULT)
        is_function = kind == LossKind.FUNCTION or (name not in LOSSES and description not in ("", "of the loop"))
        return cls(LossKind.FUNCTION, name) if is_function else cls()

    def describe(self) -> dict[str, str]:
        """The entries of a provenance that `read` needs beside the description of the loss."""
        return {"loss_kind": self.kind.value} | ({"loss_name": self.name} if self.kind is LossKind.NAMED else {})

    @property
    def is_users(self) -> bool:
        """Whether the loss is code of the user's, which no file of weights holds."""
        return self.kind in (LossKind.FUNCTION, LossKind.STEP)

    @property
    def keyword(self) -> str:
        """The keyword of `evaluate` that takes such a loss."""
        return "step" if self.kind is LossKind.STEP else "loss"

    def make_error(self, fix: str) -> OptionsError:
        """The refusal to score without the user's code."""
        return OptionsError(
            f"the model was trained with the {self.keyword} '{self.name}', which its weights lack: {fix}"
        )


def _is_built_in(name: str) -> bool:
    if not name.isidentifier():  # never 'module:callable', by which a file could run code
        return False
    try:
        get_loss(name)
    except OptionsError:  # a later release may know more losses
        return False
    return True
