"""The hooks by which `nnlo check` follows a training. Outside that command, `Observer.current` is None."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from enum import StrEnum
from typing import Any, ClassVar

_Function = Callable[[Any], Any]


class Feature(StrEnum):
    """What `nnlo check` may name as a cure, although some jobs cannot use it. Each value is spelt as in the cures."""

    COLLATE_WHOLE = "collate_whole"
    GATHER = "nnlo.gather"
    GATHER_LOSS = "gather_loss"
    MICRO_BATCH = "micro_batch"


class ReadingWatcher(ABC):
    """Follows the reading of one part of a batch. It may be sent to a loader process."""

    @abstractmethod
    def watch(
        self, dataset: Any, get_samples: _Function, collate: _Function
    ) -> AbstractContextManager[tuple[_Function, _Function]]:
        """A context for reading `dataset`, which gives the functions to call in the place of these."""


class Observer(ABC):
    """Is shown the options, models, batches and gradients of this process's training, and may end the process."""

    current: ClassVar[Observer | None] = None
    #: By which factor tensors take more bytes than in the real run: float64 against float32.
    growth: ClassVar[float] = 2.0

    @abstractmethod
    def adapt_options(self, options: dict[str, Any]) -> dict[str, Any]:
        """The options to use in the place of some that a user has given."""

    @abstractmethod
    def begin_training(self, options: dict[str, Any]) -> dict[str, Any]:
        """The options to use in the place of all those of a training."""

    @abstractmethod
    def adapt_ranks(self, splits_batches: bool) -> dict[str, Any]:
        """The options of the ranks to change once the mode is known, unless all ranks are to split batches anyway."""

    @abstractmethod
    def see_obstacles(self, feature: Feature, fixes: Sequence[str]) -> None:
        """The job would refuse this feature, unless the user makes these changes."""

    @abstractmethod
    def see_model(self, model: Any) -> None:
        """A model has moved to its device."""

    @abstractmethod
    def see_functions(self, step: Any, loss: Any) -> None:
        """`fit` is going to train with this step, which may be None, and this loss function."""

    @abstractmethod
    def watch_reading(self, keys: Any) -> ReadingWatcher:
        """These `PartKeys` are going to be read."""

    @abstractmethod
    def see_batch(self, batch: Any, rows: slice, samples: int) -> None:
        """The training gets these rows of a global batch of so many samples."""

    @abstractmethod
    def see_cut(self, number: tuple[int, int], rows: slice, samples: int) -> None:
        """A loader of `fit` reads these rows of the batch with this epoch and number."""

    @abstractmethod
    def see_numbered_batch(self, batch: Any, number: tuple[int, int]) -> None:
        """`fit` gets the rows that `see_cut` has described."""

    @abstractmethod
    def see_gather(self, value: Any, gathered: Any) -> None:
        """The script has called a gather with `value`, and gets `gathered`."""

    @abstractmethod
    def see_loss(self, loss: Any, samples: Any, is_summed: bool = False, is_of_fit: bool = False) -> None:
        """The backward pass of a loss is about to begin.

        Args:
            samples: Its weight among the workers' losses; None or NaN for the samples of the part.
            is_summed: Whether the workers' losses are added instead.
            is_of_fit: Whether `fit` has computed it, from the outputs and labels of the part.
        """

    @abstractmethod
    def see_changed_gradients(self) -> None:
        """A manual step has changed this worker's gradients between its backward pass and their averaging."""

    @abstractmethod
    def see_step(
        self, weights: Sequence[Any], gradients: Sequence[Any], optimizer: int = 0, optimizers: int = 1
    ) -> None:
        """One of several optimizers is about to step with these averaged gradients, which this may overwrite."""

    @abstractmethod
    def end_training(self) -> None:
        """The training has come to its end."""

    @abstractmethod
    def see_error(self, error: BaseException) -> None:
        """This error is about to end the job."""
