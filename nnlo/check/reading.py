"""Follows the reading of a worker's part of a batch, and logs the findings, also from DataLoader processes."""

from __future__ import annotations

import os
import pickle
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, Generic, TypeVar

from nnlo.check.arrays import digest_samples
from nnlo.check.draws import Draws, digest_own_generators, watch_global_generators, watch_sample
from nnlo.check.mode import CheckMode
from nnlo.check.record import Randomness
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.micro_batches import has_rows
from nnlo.data.datasets.reading import GetSamples, PartKeys
from nnlo.errors import describe_error
from nnlo.observer import Observer, ReadingWatcher

T = TypeVar("T")


class PartWatcher(ReadingWatcher):
    """Logs the samples of a part, and hands the draws that depend on the part, as of `collate_fn`, to `draws`.

    `log` receives the random draws that were made, under `scope`, the batch's name.
    """

    def __init__(self, keys: PartKeys, scope: str, draws: Draws, log: SharedLog[Randomness], errors: OwnErrors) -> None:
        self._scope = scope
        self._rows = range(keys.first_row, keys.first_row + len(keys))
        self._seeds_samples = keys.reading.seeds_samples
        self._takes_batches = keys.reading.takes_batches
        self._draws = draws
        self._draws.parts.append((slice(self._rows.start, self._rows.stop), keys.global_samples))
        self._has_micro_batches = keys.reading.size is not None
        self._log = log
        self._errors = errors

    @contextmanager
    def watch(self, dataset: Any, get_samples: GetSamples, collate: Collate) -> Iterator[tuple[GetSamples, Collate]]:
        digests: list[float] = []
        can_cut: list[bool] = []

        def get_logged(keys: Any) -> Any:
            with Draws.use(None if self._seeds_samples else self._draws), watch_sample({}):
                samples = get_samples(keys)
            has_own_noise = not self._seeds_samples and self._draws.made
            if type(samples) is list and len(samples) == len(keys) and not (self._takes_batches or has_own_noise):
                with self._errors.note():
                    digests.extend(map(digest_samples, samples))
            return samples

        def collate_aligned(samples: Any) -> Any:
            count = self._count(samples)
            with Draws.use(self._draws):
                batch = collate(samples)
            if count is not None:
                can_cut.append(_can_cut(batch, count))
            return batch

        states = digest_own_generators()
        with enter_reader():
            yield get_logged, collate_aligned
        samples = dict(zip(self._rows, digests, strict=False))
        randomness = Randomness(self._draws.made, digest_own_generators() - states, samples, all(can_cut))
        self._log.write(self._scope, randomness)

    def _count(self, samples: Any) -> int | None:
        """Return how many samples `collate_fn` is given; None if that is not known."""
        if type(samples) is list and not self._takes_batches:
            return len(samples)
        return None if self._has_micro_batches else len(self._rows)


def _can_cut(batch: Any, samples: int) -> bool:
    """Return whether `collate_whole` could cut a collated batch of so many samples."""
    try:
        return has_rows(batch, samples, BatchLayout())
    except Exception:  # the script's own class, or a sparse tensor, may fail to be copied or sliced
        return False


def enter_reader() -> AbstractContextManager[object]:
    """A context for reading a part, which sets the check up in a loader process that was spawned."""
    if Observer.current:
        return nullcontext()
    watch_global_generators()
    return CheckMode()


class SharedLog(Generic[T]):
    """A log of named values, to which a checked script's process and its DataLoader processes all write."""

    def __init__(self) -> None:
        with tempfile.TemporaryFile("a+b") as file:
            self._file = os.dup(file.fileno())
        self._owner = os.getpid()

    def write(self, name: str, value: T) -> None:
        entry = pickle.dumps((name, value)).hex().encode() + b"\n"
        if Observer.current:
            os.write(self._file, entry)
            return
        with suppress(OSError), open(f"/proc/{self._owner}/fd/{self._file}", "ab", 0) as file:  # in a spawned process
            file.write(entry)

    def read(self) -> dict[str, T]:
        """Return the values by name; for a name that was written twice, the first value."""
        lines = os.pread(self._file, os.fstat(self._file).st_size, 0).decode().split("\n")[:-1]
        return dict(pickle.loads(bytes.fromhex(line)) for line in reversed(lines))


class OwnErrors:
    """Remembers an error in the check's own code.

    The check runs in hooks within the script. So its errors pass through the script, which may catch them, and
    through nnlo and torch, which may raise other errors in their place.
    """

    def __init__(self) -> None:
        self._log: SharedLog[str] = SharedLog()

    @contextmanager
    def note(self) -> Iterator[None]:
        """A context for code of the check that calls none of the script's."""
        try:
            yield
        except Exception as error:
            self._log.write("first", describe_error(error))
            raise

    def find_first(self) -> str | None:
        """Return the type and the message of the first such error; None if there was none."""
        return self._log.read().get("first")
