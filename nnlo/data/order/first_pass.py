"""Watches the first pass of a worker's `generate_data`, and warns if it is not what the training counts on."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from nnlo.data.base import as_list, count_batch
from nnlo.data.datasets.order_digest import to_numpy
from nnlo.logs import LOG, announce
from nnlo.tensors.structure import find_label_key, get_entry, list_arrays

#: A count that is wrong by less than this share is taken for an estimate.
_SMALL_ERROR = 0.01
#: Classes that make up more than this share of a batch are not rare.
_COMMON_SHARE = 0.25
#: A validation seems endless once it has yielded the samples of so many epochs, and goes on for so many seconds.
_ENDLESS_EPOCHS = 10
_ENDLESS_SECONDS = 10.0


class PassWatcher(Protocol):
    def observe(self, x: Any, y: Any) -> None:
        """Take note of a batch, as `split_batch` gives it."""

    def finish(self) -> None:
        """The pass has come to its end."""


class CountWatcher:
    """Warns if the pass has so many more or fewer samples than `count_data` said that the epochs are off.

    Attributes:
        name: The name of the generator's class.
        said: What `count_data` returned.
        leftovers: The most samples that dropping or filling the last batch of each file explains.
        alternative: Another number of samples with which the counts of all workers would add up, if there is one.
    """

    def __init__(self, name: str, said: int, leftovers: int, epochs: int, alternative: float | None = None) -> None:
        self.name = name
        self.said = said
        self.leftovers = leftovers
        self.epochs = epochs
        self.alternative = alternative
        self._samples = 0

    def observe(self, x: Any, y: Any) -> None:
        self._samples += count_batch(x, y)

    def finish(self) -> None:
        if self._is_far_from(self.said) and (self.alternative is None or self._is_far_from(self.alternative)):
            LOG.warning(
                "count_data() of %s says %d samples, but a pass of generate_data() yields %d, so validations and "
                "schedules do not follow the epochs: return what this worker's pass yields, from self.file_names if it "
                "reads them, or delete count_data()",
                self.name,
                self.said,
                self._samples,
            )

    def _is_far_from(self, expected: float) -> bool:
        """Dropping the last batch of each file is common, and harmless unless it adds up to half an epoch."""
        error = abs(self._samples - expected)
        return error > max(self.leftovers, _SMALL_ERROR * expected) or error * self.epochs >= expected / 2


class EndlessWatcher:
    """Says why a long validation goes on. With a `count_data`, the set-up has not waited for the end of any pass.

    It is no warning, since the pass may be finite.

    Args:
        name: The name of the generator's class.
        epoch_samples: The samples in an epoch of the training.
        verbose: Whether to say it also if the log has only warnings.
    """

    def __init__(self, name: str, epoch_samples: int, verbose: bool) -> None:
        self.name = name
        self.epoch_samples = epoch_samples
        self.verbose = verbose
        self._samples = 0
        self._deadline = math.inf
        self._is_watching = True

    def observe(self, x: Any, y: Any) -> None:
        if not self._is_watching:
            return
        self._samples += count_batch(x, y)
        if self._samples > _ENDLESS_EPOCHS * self.epoch_samples:
            self._deadline = min(self._deadline, time.monotonic() + _ENDLESS_SECONDS)
        if time.monotonic() >= self._deadline:
            self._is_watching = False
            text = (
                f"generate_data() of {self.name} has yielded {self._samples} samples for one validation, which lasts "
                "until it returns: if it loops for ever, let it return after one pass"
            )
            announce(text, self.verbose)

    def finish(self) -> None:
        self._is_watching = False


def list_classes(x: Any, y: Any) -> list[int]:
    """The class of each sample of a batch; empty unless the (first) labels are one whole number each, or one-hot."""
    if y is None and (key := find_label_key(x)):
        y = next(iter(list_arrays(get_entry(x, key))), None)
    if y is None:
        return []
    first = as_list(y)[0]
    shape = np.shape(first)
    if len(shape) not in (1, 2) or 0 in shape:
        return []
    labels = np.asarray(to_numpy(first)).reshape(shape[0], -1)
    if labels.dtype.kind not in "biuf" or not np.isfinite(labels).all() or (labels % 1).any():
        return []
    if labels.shape[1] == 1:
        return [int(label) for label in labels[:, 0]]
    is_one_hot = (labels >= 0).all() and (labels.sum(1) == 1).all()
    return [int(label) for label in labels.argmax(1)] if is_one_hot else []


def _has_further_classes(y: Any) -> bool:
    """Whether labels after the first have several classes. The first may then be a mere tag, such as the file's."""
    further = [] if y is None else as_list(y)[1:]
    return any(len(set(list_classes(None, labels))) > 1 for labels in further)


class ClassWatcher:
    """Warns if a worker's share of the files has only one class, whereas another worker has plenty of others.

    Args:
        name: The name of the generator's class.
        first_batches: The `list_classes` of the first batch of each other worker.
        splitting_advice: How the user turns on split batches.
    """

    def __init__(self, name: str, first_batches: Sequence[Sequence[int]], splitting_advice: str) -> None:
        self.name = name
        self.first_batches = first_batches
        self.splitting_advice = splitting_advice
        self._classes: set[int] = set()
        self._is_watching = True

    def observe(self, x: Any, y: Any) -> None:
        if self._is_watching and count_batch(x, y):
            classes = list_classes(x, y)
            self._classes.update(classes)
            self._is_watching = bool(classes) and len(self._classes) == 1 and not _has_further_classes(y)

    def finish(self) -> None:
        if not (self._is_watching and self._classes):
            return
        (own,) = self._classes
        if any(sum(label != own for label in batch) > _COMMON_SHARE * len(batch) for batch in self.first_batches):
            LOG.warning(
                "with its share of the files, generate_data() of %s gives worker 1 only class %d, which harms "
                "training: %s, so that each worker reads all files, or override load_data() instead, so that nnlo "
                "mixes them",
                self.name,
                own,
                self.splitting_advice,
            )
