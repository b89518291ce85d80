"""The passes over prepared loaders that are under way, and the batches that a backward pass belongs to.

A pass is only read until `run.backward` follows one of its batches. Only then does it count: the next pass gets another
order, and checkpoints hold its position.
"""

from __future__ import annotations

import weakref
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any

import torch

from nnlo.loop.data.contents import Contents, describe_contents, find_differences
from nnlo.loop.data.deals import Deal
from nnlo.loop.data.reading import Ticket
from nnlo.loop.data.source import LoaderSource
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.tensors.structure import list_arrays

#: The first batches of a pass, of which it is followed whether the script still holds them.
_WATCHED_BATCHES = 8
#: More batches than a prefetcher holds.
_MOST_PENDING = 1024


class Pass:
    """One iterator over a prepared loader.

    Attributes:
        deal: This worker's batches.
        number: Decides the order, together with `seed`.
        epoch: The epoch of `Run.epochs` in which the script has asked for the pass; None outside of these.
        pending: The batches that the script has fetched, and not yet trained on or left behind.
        fetched: The number of batches that it has fetched, also before a resume.
        samples: The samples in them.
        batch_size: The samples of the largest.
        is_fresh: Whether the next backward pass belongs to a new batch.
        is_in_step: Whether the workers make a common call for each batch, so that each needs one in every step.
        is_evaluated_together: Whether a model that needs all workers has run on a batch, so that none may leave early.
        is_threaded: Whether another thread than the script's fetches.
        is_uneven: Whether the workers have got batches of different sizes in a step.
        earlier_reads: The passes over the same loader that have begun before it in its epoch.
    """

    deal: Deal
    number = 0
    seed = 0
    fetched = 0
    samples = 0
    batch_size = 0
    earlier_reads = 0
    is_open = True
    is_exhausted = False
    is_trained = False
    is_resumed = False
    is_fresh = False
    is_in_step = False
    is_evaluated_together = False
    is_threaded = False
    _ahead_when_joined: int | None = None
    is_uneven = False

    def __init__(self, source: LoaderSource, epoch: int | None) -> None:
        self.source = source
        self.epoch = epoch
        self.pending: deque[Ticket] = deque(maxlen=_MOST_PENDING)
        self._trained_ticket = Ticket(0, 0)
        self._memory: list[list[weakref.ref[Any]]] = []
        self._contents: Contents = {}

    def note_contents(self) -> None:
        """Keep a description of the dataset, for comparisons with other workers and with a resumed run."""
        if not self.source.is_stream:
            self._contents = describe_contents(self.source.loader.dataset)

    def list_steady_contents(self) -> Contents:
        """The description of the dataset, without the tables that reading changes."""
        self.note_caches()
        return {name: numbers for name, numbers in self._contents.items() if name not in self.source.caches}

    def note_caches(self) -> None:
        """Tell the source which tables of the dataset have changed in this pass, unless it has ended."""
        if self._contents and not self.is_exhausted:
            self.source.caches.update(find_differences(self._contents, describe_contents(self.source.loader.dataset)))

    def add(self, batch: Any, ticket: Ticket) -> None:
        """The script gets this batch."""
        if len(self._memory) < (1 if self.is_trained else _WATCHED_BATCHES):
            tensors = [part for part in list_arrays(batch) if getattr(part, "layout", None) is torch.strided]
            self._memory.append([weakref.ref(tensor.untyped_storage()) for tensor in tensors])
        self.pending.append(ticket)
        self.is_uneven |= ticket.share != 1
        self.source.last_samples = ticket.samples
        self.batch_size = max(self.batch_size, ticket.samples)
        self.fetched += 1
        self.samples += ticket.samples

    def note_join(self) -> None:
        """The script joins or logs a result of the current batch; the first one shows how far it fetches ahead."""
        self._ahead_when_joined = self.ahead

    @property
    def is_joined(self) -> bool:
        return self._ahead_when_joined is not None

    @property
    def ahead(self) -> int:
        """The batches that the script has fetched before it needs them."""
        if self.source.ahead is not None:
            return self.source.ahead
        return self.observe_ahead() if self._ahead_when_joined is None else self._ahead_when_joined

    def observe_ahead(self) -> int:
        """The batches that follow the oldest batch that the script still holds."""
        if not 1 < len(self.pending) <= len(self._memory):
            return 0
        parts = None if self.source.trains else 1  # an evaluation may collect its labels
        held = [any(part() is not None for part in batch[:parts]) for batch in self._memory]
        if any(held):
            return len(held) - 1 - held.index(True)
        return len(held) - 1 if self.source.trains else 0

    @property
    def is_kept(self) -> bool:
        """Whether the script still holds all of the first batch."""
        return bool(self._memory and self._memory[0]) and all(part() is not None for part in self._memory[0])

    @property
    def is_active(self) -> bool:
        """Whether the script may yet come to another of its batches."""
        return self.is_open or (self.is_exhausted and bool(self.pending))

    @property
    def _later_batches(self) -> int:
        if not (self.pending and (self.is_fresh or not self.is_trained)):
            return len(self.pending)
        if self.is_exhausted or self.is_threaded:
            return len(self.pending) - 1
        return min(self.ahead, len(self.pending) - 1)

    @property
    def current(self) -> Ticket:
        """The batch that the script works on."""
        later = self._later_batches
        return self.pending[-1 - later] if later < len(self.pending) else self._trained_ticket

    @property
    def index(self) -> int:
        """The number of the current batch among this worker's, from 0."""
        return max(0, self.fetched - 1 - self._later_batches)

    def use_current(self) -> None:
        """The script has trained on the current batch, or has skipped it."""
        used = min(1, len(self.pending)) if self.is_threaded else len(self.pending) - self._later_batches
        for _ in range(used):
            self._trained_ticket = self.pending.popleft()
        self.is_fresh = False

    def keep_pending(self, count: int) -> None:
        """Forget all but the last `count` of the pending batches."""
        while len(self.pending) > count:
            self.pending.popleft()

    def state_dict(self) -> Tree:
        """The position after the batches that were used. The keys are part of the file format."""
        return {
            "loader": self.source.key,
            "number": self.number,
            "index": self.fetched - len(self.pending),
            "earlier_reads": self.earlier_reads,
            "batch_size": self.source.batch_size,
            "contents": self.list_steady_contents(),
            "spans_epochs": self.epoch is None or self.source.spans_epochs,
            **self.deal.state_dict(max(0, self.deal.position - len(self.pending))),
        }


class Passes:
    """The prepared loaders and their passes.

    Attributes:
        sources: The loaders by their keys, as long as the script has them.
        lead: The pass whose batches weight the losses, and whose end is a sync point; None if there is none.
        latest: The pass that has given the last batch, or has just ended.
        last_tail: The ended pass whose batch a prefetcher has given the script, until the next fetch.
        trained: The passes that the script trains on.
        reads: How many passes over each loader have begun in this epoch.
        resumed: For each loader, the passes that go on from a checkpoint.
    """

    def __init__(self) -> None:
        self.sources: weakref.WeakValueDictionary[str, LoaderSource] = weakref.WeakValueDictionary()
        self.lead: Pass | None = None
        self.latest: Pass | None = None
        self.last_tail: Pass | None = None
        self.trained: list[Pass] = []
        self.reads: Counter[str] = Counter()
        self.resumed: dict[str, list[Tree]] = {}
        self._fetched: dict[Pass, None] = {}  # since the last backward pass, in the order of their last batches
        self._saved_sources: dict[str, list[Any]] = {}

    def add_source(self, source: LoaderSource) -> None:
        self.sources[source.key] = source
        if source.key in self._saved_sources:
            source.passes, source.trains, source.ahead, source.spans_epochs = self._saved_sources.pop(source.key)

    def end_processes(self) -> None:
        for source in self.sources.values():
            source.end_processes()

    def note_fetch(self, one: Pass) -> None:
        """The script has asked a pass for its next batch."""
        self.latest = one
        if one.source.trains is False:
            return
        for tail in self.trained:
            tail.is_fresh |= tail.source is one.source and tail.is_exhausted
        one.is_fresh = True
        self._fetched.pop(one, None)
        self._fetched[one] = None

    def forget_reading(self, keeps_training_loaders: bool = True) -> None:
        """A new turn begins, to which batches that were read before it do not belong."""
        for one in list(self._fetched):
            if not (one.is_trained or (keeps_training_loaders and one.source.trains and one.is_active)):
                del self._fetched[one]

    def list_reading(self) -> list[Pass]:
        """The passes that have given a batch since the last backward pass."""
        return list(self._fetched)

    def find_sources(self) -> list[Pass]:
        """The passes whose current batches are new in a backward pass; the first has the loss's weight."""
        sources = [one for one in self.trained if one.is_active and one.pending and (one.is_fresh or one.is_threaded)]
        for one in reversed(self.list_reading()):
            is_replaced = any(one.source is other.source and one.number >= other.number for other in sources)
            if one.is_active and one.pending and not (one.is_trained or is_replaced):
                sources.append(one)
        if len(sources) > 1:
            keys = list(self.sources)
            sources.sort(key=lambda one: (not one.source.trains, keys.index(one.source.key), one.number))
        return sources

    @property
    def kept_batch_size(self) -> int:
        """The size of the batches of an ended pass that the script keeps, as `itertools.cycle` does; else 0."""
        return next((one.batch_size for one in self.trained if one.is_exhausted and one.fetched > 1 and one.is_kept), 0)

    @property
    def resumes_inner_loop(self) -> bool:
        """Whether a pass that has begun within its epoch goes on from a checkpoint."""
        return any(not states[0]["spans_epochs"] for states in self.resumed.values())

    def end_epoch(self) -> None:
        self.lead = None
        self.resumed = {key: states for key, states in self.resumed.items() if states[0]["spans_epochs"]}

    def find_ended(self, sources: Sequence[Pass]) -> list[Pass]:
        """The passes such as `next(iter(loader))` and `list(loader)`, whose batches a backward pass may use too."""
        reading = self.list_reading()
        if sources:
            reading = reading[reading.index(sources[0]) :] if sources[0] in reading else []
        return [one for one in reading if not (one.is_active or one.is_trained)]

    def use(self, sources: Sequence[Pass], ended: Sequence[Pass]) -> None:
        """A backward pass has used the current batches of `sources`. The `ended` ones get another order next time."""
        for one in (*sources, *ended):
            one.source.passes = max(one.source.passes, one.number + 1)
        for one in sources:
            one.is_fresh = True
            one.use_current()
            if not one.is_trained:
                self.begin_training(one, sources)
        for one in self.list_reading():
            if not (one.is_threaded and one.is_active) or one.is_trained:
                self._fetched.pop(one, None)

    def begin_training(self, one: Pass, partners: Sequence[Pass] = ()) -> None:
        """Count a pass as one to train on. It replaces earlier passes over its loader, except its `partners`."""
        source = one.source
        one.is_trained = True
        source.trains = True
        source.passes = max(source.passes, one.number + 1)
        self.resumed.pop(source.key, None)
        for other in list(self.trained):
            if other.source is source and other.is_open and other.epoch != one.epoch:
                source.spans_epochs = False
            if not other.is_active or (other.source is source and other not in partners):
                self.trained.remove(other)
        self.trained.append(one)
        if self.lead not in self.trained:
            self.lead = one
        one.deal.begin_training()

    def state_dict(self) -> Tree:
        """The keys are part of the file format."""
        trained = (source for source in self.sources.values() if source.passes)
        sources = {one.key: [one.passes, one.trains, one.ahead, one.spans_epochs] for one in trained}
        passes = [one.state_dict() for one in self.trained if one.is_active]
        waiting = [saved["own"] or saved["all"][0] for states in self.resumed.values() for saved in states]
        return {"loaders": self._saved_sources | sources, "passes": passes + waiting}

    def load_state_dict(self, state: Tree, all_passes: Sequence[Tree], is_own: bool) -> None:
        """Go on from `state`, which `is_own` if the workers are the same; `all_passes` are those of all workers."""
        self._saved_sources = dict(state["loaders"])
        for source in list(self.sources.values()):
            self.add_source(source)
        for saved in state["passes"]:
            same = [one for one in all_passes if (one["loader"], one["number"]) == (saved["loader"], saved["number"])]
            self.resumed.setdefault(saved["loader"], []).append(
                {**saved, "all": same, "own": saved if is_own else None}
            )
