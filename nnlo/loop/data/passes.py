"""Follows the passes within an epoch of a custom loop, to tell from which of them the script could resume.

A resumed script begins its epoch again, and its own counters start over. It finds the saved batch in one of two ways:

- It goes on at once with the saved positions of its loaders. That is right in the first pass over a loader, unless the
  script counts batches by itself, and in any pass if the script takes its steps from `Run.step` on.
- It gets one batch, which trains nothing, from each pass that was finished. That is right if every pass runs out.

Where the script's calls show neither, the checkpoint waits for the end of the epoch.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from nnlo.loop.data.iterators import LoaderIterator
from nnlo.storage.serialize import Tree

_SAVED = ("keys", "finished", "finished_keys", "have_run_out", "are_whole", "are_cut", "ending_keys")


@dataclass(eq=False)
class EpochPasses:
    """The passes of the current epoch, and how the last epoch has ended. Loaders that run side by side share a pass.

    Attributes:
        current: The iterators that have begun the current pass and have not ended since. The pass ends with them.
        keys: The loaders of the first loss of the pass. A step begins with a fetch from one of them.
        finished: The number of passes before the current one.
        finished_keys: The loaders of those passes.
        have_run_out: Whether each of those passes has ended because a loader had no more batches.
        are_whole: Whether all passes of the last epoch have.
        are_cut: Whether the script has ended the last epoch by a count, before a loader had run out.
        ending_keys: The loaders that have ended a pass by running out.
        has_other_steps: Whether the script has trained outside the passes in this epoch.
        begins_at_step: Whether the script has read `Run.step` before the first batch of this epoch.
        reads_position: Whether it has ever read `Run.step` or `Run.batch_index`.
        to_skip: The finished passes that a resumed script has yet to go through.
        resumes_after_pass: Whether the checkpoint is from the end of the last of those passes.
    """

    current: list[LoaderIterator] = field(default_factory=list)
    keys: list[str] = field(default_factory=list)
    finished: int = 0
    finished_keys: list[str] = field(default_factory=list)
    have_run_out: bool = True
    are_whole: bool = False
    are_cut: bool = False
    ending_keys: list[str] = field(default_factory=list)
    has_other_steps: bool = False
    begins_at_step: bool = False
    reads_position: bool = False
    to_skip: int = 0
    resumes_after_pass: bool = False

    def note_loss(self, iterators: list[LoaderIterator]) -> None:
        """Record that a loss is about to take a new batch from each of `iterators`."""
        if active := [iterator for iterator in self.current if iterator.is_active]:
            self.current = active
        elif iterators:
            self._finish_pass()
            self.keys = [iterator.source.key for iterator in iterators]
            own = [iterator for iterator in iterators if not iterator.spans_epochs] or iterators
            self.current = [iterator for iterator in own if iterator.source.key in self.ending_keys] or own

    def note_resumed_end(self, iterator: LoaderIterator) -> None:
        """Record that a resumed pass has no batch left for this worker, so that no loss will show it."""
        if not self.current and self.keys == [iterator.source.key]:
            self.current = [iterator]

    def _finish_pass(self) -> None:
        if self.current:
            exhausted = [iterator.source.key for iterator in self.current if iterator.is_exhausted]
            self.finished += 1
            self.finished_keys = sorted({*self.finished_keys, *self.keys})
            self.have_run_out &= bool(exhausted)
            self.ending_keys = sorted({*self.ending_keys, *exhausted})

    @property
    def has_more(self) -> bool:
        """Whether a resumed script would get a batch from the current pass, or needs none since it cycles."""
        shards = [iterator.shard for iterator in self.current]
        return all(shard.position != shard.steps or (shard.steps == 1 and self.finished) for shard in shards)

    @property
    def is_unfinished(self) -> bool:
        """Whether the epoch is known to have steps left. If the script ends its epochs by a count, that is unknown."""
        is_counted = self.are_cut or all(iterator.source.spans_epochs for iterator in self.current)
        return not is_counted and all(iterator.has_steps_left for iterator in self.current)

    @property
    def can_skip_current(self) -> bool:
        """Whether a resumed script would go through the finished passes and the current pass until they run out."""
        is_counted = self.are_cut or self.begins_at_step or self.has_other_steps
        return bool(self.current) and self.have_run_out and not is_counted and all(map(_can_skip, self.current))

    @property
    def can_skip(self) -> bool:
        """Whether there are finished passes, and a resumed script would go through them again until they run out."""
        is_new = not (self.are_cut or {*self.keys} & {*self.finished_keys})
        is_repeated = (self.are_whole or is_new) and self.have_run_out and not self.begins_at_step
        return bool(self.finished) and is_repeated and all(iterator.shard.steps != 1 for iterator in self.current)

    def can_resume(self, trained: Iterable[LoaderIterator]) -> bool:
        """Return whether the script could resume within the current pass; `trained` are its training iterators."""
        if self.has_other_steps:
            return False
        if not (self.finished or any(iterator.spans_epochs for iterator in self.current)):
            return self.reads_position or not self.are_cut
        have_positions = {iterator.source.key for iterator in trained if iterator.is_active} >= {*self.finished_keys}
        return self.can_skip or (self.begins_at_step and have_positions and not self.are_whole)

    def end_epoch(self) -> None:
        if self.current:
            is_one_pass = not self.finished and not self.has_more
            self._finish_pass()
            self.are_whole = self.have_run_out
            self.are_cut = not (self.have_run_out or is_one_pass)
        self.current = []
        self.keys = []
        self.finished = 0
        self.finished_keys = []
        self.have_run_out = True
        self.has_other_steps = False
        self.resumes_after_pass = False

    def state_dict(self) -> Tree:
        """Return what a resumed script cannot show again. The keys are part of the file format."""
        state = {name: getattr(self, name) for name in _SAVED}
        return state | {"skipped": self.finished if self.can_skip else 0}

    def describe_end_of_pass(self) -> Tree:
        """Return a `state_dict` in which the current pass is finished too."""
        finished = {"finished": self.finished + 1, "finished_keys": sorted({*self.finished_keys, *self.keys})}
        return self.state_dict() | finished | {"skipped": self.finished + 1, "resumes_after_pass": True}

    def load_state_dict(self, state: Tree) -> None:
        self.current = []
        for name in state.keys() & {*_SAVED, "resumes_after_pass"}:
            setattr(self, name, state[name])


def _can_skip(iterator: LoaderIterator) -> bool:
    """A pass of one step may never run out, as in `next(iter(loader))`, or may have no batch for some workers."""
    shard = iterator.shard
    return shard.steps != 1 or (iterator.is_exhausted and (shard.is_split or shard.worker.world_size == 1))
