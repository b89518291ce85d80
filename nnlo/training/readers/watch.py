"""Watches a worker's first reads of split batches, and warns if what they return depends on which worker reads.

Each worker has its own copy of the dataset and of `collate_fn`, and calls them only for its part of a batch. A cursor
or a generator in such a copy gives all workers the same samples or numbers, and not those of one process.

The reads are the training's own, in whichever process makes them. Their notes travel to the worker with the batch.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.reading import GetSamples, PartKeys
from nnlo.logs import warn_once_in_search
from nnlo.observer import Observer
from nnlo.runtime.rng import fingerprint_rng
from nnlo.training.readers.state import Snapshot, take_snapshot
from nnlo.training.readers.streams import has_advanced

#: So many parts of batches are watched, and in each so many calls of the dataset. Later reads cost nothing extra.
_PARTS = 3
_CALLS = 4
_COLLATE_WHOLE = "give --collate-whole (collate_whole=True)"
#: On several ranks, `fit` reads some samples to compare them, which advances a cursor or a generator further.
_COLLATE_WHOLE_IN_LOOP = "or in a custom loop give collate_whole=True"


@dataclass
class _Changes:
    """What one call of the dataset or of `collate_fn` has changed. The paths are those of a `Snapshot`.

    Attributes:
        has_drawn: Whether it has drawn from a global generator, with a seed that depends on the worker's part.
        generators: The generators of its own that it has advanced without seeding them.
        consumed: The lists and iterators from which it has taken items.
        steps: By how much it has changed each integer; None for one that was None before.
        has_cached: Whether a cache has got an entry.
        is_stored: Whether a dict has an entry for each key that was read.
    """

    has_drawn: bool
    generators: list[str]
    consumed: list[str]
    steps: dict[str, int | None]
    has_cached: bool
    is_stored: bool


@dataclass
class _Notes:
    """The watched calls of one part, or of all parts so far."""

    dataset: list[_Changes] = field(default_factory=list)
    collate_fn: list[_Changes] = field(default_factory=list)


class _WatchedBatch(NamedTuple):
    """What `_WatchedKeys.read` returns. A DataLoader pins the tensors in a named tuple."""

    batch: Any
    notes: _Notes


class _WatchedKeys(PartKeys):
    """Reads as `keys` does, and notes what the first calls of the user's code change."""

    def __init__(self, keys: PartKeys, watches_draws: bool) -> None:
        self.extend(keys)
        vars(self).update(vars(keys))
        self._watches_draws = watches_draws and keys.reading.is_seeded

    def read(self, dataset: Any, get_samples: GetSamples, collate: Collate) -> _WatchedBatch:
        notes = _Notes()

        def get_watched(keys: Any) -> Any:
            if len(notes.dataset) >= _CALLS:
                return get_samples(keys)
            watches_draws = self._watches_draws and not self.reading.seeds_samples
            watch = _CallWatch("dataset", dataset, watches_draws)
            samples = get_samples(keys)
            notes.dataset.append(watch.finish(keys))
            return samples

        def collate_watched(samples: Any) -> Any:
            if notes.collate_fn:
                return collate(samples)
            watch = _CallWatch("collate_fn", collate, self._watches_draws)
            batch = collate(samples)
            notes.collate_fn.append(watch.finish())
            return batch

        return _WatchedBatch(super().read(dataset, get_watched, collate_watched), notes)


class _CallWatch:
    """Compares the state of `root`, and with `watches_draws` of the global generators, before and after a call."""

    def __init__(self, name: str, root: Any, watches_draws: bool) -> None:
        self._name = name
        self._root = root
        self._before = take_snapshot(name, root)
        self._global_state = fingerprint_rng() if watches_draws else None

    def finish(self, keys: Sequence[Any] = ()) -> _Changes:
        """Return what has changed since this object was made, by a call with these `keys` of samples."""
        has_drawn = self._global_state is not None and self._global_state != fingerprint_rng()
        before = self._before
        after = take_snapshot(self._name, self._root)
        streams = (path for path in after.streams if path in before.streams)
        generators = [path for path in streams if has_advanced(before.streams[path], after.streams[path])]
        consumed = [path for path, items in after.remaining.items() if items < before.remaining.get(path, 0)]
        has_cached = any(before.caches.get(path, entries) != entries for path, entries in after.caches.items())
        is_stored = all(map(after.holds, keys))
        return _Changes(has_drawn, generators, consumed, _measure_steps(before, after), has_cached, is_stored)


def _measure_steps(before: Snapshot, after: Snapshot) -> dict[str, int | None]:
    steps = {}
    for path, new in after.numbers.items():
        old = before.numbers.get(path, new)
        if new is not None and new != old:
            steps[path] = None if old is None else new - old
    return steps


def _find_cursor(calls: list[_Changes]) -> str | None:
    """Return the path of a cursor that these calls of a dataset have advanced; None if there seems to be none."""
    # The integers that change along with a cache count its hits, misses or bytes.
    if any(call.has_cached for call in calls) or all(call.is_stored for call in calls):
        return None
    consumed = [call.consumed[0] for call in calls if call.consumed]
    if 2 * len(consumed) > len(calls):  # a call that starts the list or iterator anew consumes nothing
        return consumed[0]
    steps = defaultdict(list)
    for call in calls:
        for path, step in call.steps.items():
            steps[path].append(step)
    cursors = {path for path, own in steps.items() if _is_steady(own)}
    # A dataset may have a cursor for each class. But each call advances one, unlike the number of a cached chunk.
    if not all(cursors.intersection(call.steps) for call in calls):
        return None
    return next((path for path, own in steps.items() if path in cursors and len(own) > 1), None)


def _is_steady(steps: list[int | None]) -> bool:
    """Whether an integer has moved in equal steps, apart from returns to its start.

    The last index that a dataset has kept does not: it jumps over the other workers' rows.
    """
    known = [step for step in steps if step is not None]
    if len(known) < len(steps):
        return False
    usual = max(known, key=known.count)
    others = [step for step in known if step != usual]
    return not others or (len(set(others)) == 1 and len(known) > 2 and others[0] * usual < 0)


def _find_generator(calls: list[_Changes]) -> str | None:
    """Return the path of a generator that two calls have advanced. One call may have set the seed that it had."""
    counts = Counter(path for call in calls for path in call.generators)
    return next((path for path, count in counts.items() if count > 1), None)


class SplitReadWatch:
    """Watches the first parts that a worker reads of one dataset, and warns once. Only the first worker needs one.

    Args:
        has_fixed_micro_batches: Whether each call has the same samples and the same seed on any number of workers.
    """

    def __init__(self, has_fixed_micro_batches: bool) -> None:
        self._watches_draws = not has_fixed_micro_batches
        self._notes = _Notes()
        self._parts = 0
        self._is_done = Observer.current is not None  # `nnlo check` compares the samples themselves

    def follow(self, keys: PartKeys) -> PartKeys:
        """Return the keys to read in the place of `keys`. What they read has to go through `receive`."""
        return keys if self._is_done else _WatchedKeys(keys, self._watches_draws)

    def receive(self, result: Any) -> Any:
        """Return the batch in the result of a read, and warn if its notes call for that."""
        if type(result) is not _WatchedBatch:
            return result
        if not self._is_done:
            self._parts += 1
            self._notes.dataset += result.notes.dataset
            self._notes.collate_fn += result.notes.collate_fn
            warning = self._describe_dataset() or self._describe_collate_fn()
            self._is_done = warning is not None or self._parts >= _PARTS
            if warning:
                warn_once_in_search(warning)
        return result.batch

    def _describe_dataset(self) -> str | None:
        calls = self._notes.dataset
        if generator := _find_generator(calls):
            return (
                f"the dataset draws from a generator of its own ({generator}), so its samples depend on the number of "
                f"workers: seed it for each sample, as with random.getrandbits(32), {_COLLATE_WHOLE_IN_LOOP}"
            )
        # Within one part of consecutive keys, the last index would pass for a cursor.
        if self._parts > 1 and (cursor := _find_cursor(calls)):
            return (
                f"each read of the dataset advances {cursor}. If that chooses the samples, all workers get the "
                f"same ones: choose them by the index alone, {_COLLATE_WHOLE_IN_LOOP}"
            )
        if any(call.has_drawn for call in calls):
            return (
                "the dataset draws random numbers for several samples at once, so its samples depend on the number "
                f"of workers: {_COLLATE_WHOLE}"
            )
        return None

    def _describe_collate_fn(self) -> str | None:
        calls = self._notes.collate_fn
        if _find_generator(calls) or any(call.has_drawn for call in calls):
            return f"collate_fn draws random numbers, so the batches depend on the number of workers: {_COLLATE_WHOLE}"
        return None
