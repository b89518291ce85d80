"""Follows the `generator` of a DataLoader as torch advances it in one process, and alike on all workers.

Each `iter()` of a loader draws a seed for its processes. The first batch then draws the order, and a `RandomSampler`
draws again when it runs out. All of that is done on a copy of the generator, so that a draw that only one worker's
script makes cannot give that worker another order.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Generator, Tensor
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

#: Gives the states of a generator on all workers, from this worker's.
GatherStates = Callable[[Tensor], list[Tensor]]


def find_torch_sampler_generator(loader: DataLoader[Any]) -> Generator | None:
    """The generator from which a sampler of torch's draws the loader's order; None if there is no such generator.

    Only torch's own classes count, since the caller repeats the draws on a copy of the sampler (`with_generator`).
    """
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    is_torchs = type(sampler) in (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
    return sampler.generator if is_torchs and sampler.generator is not torch.default_generator else None


def with_generator(sampler: Any, generator: Generator) -> Any:
    """A shallow copy of a sampler of torch's, or of a `BatchSampler` around one, that draws from `generator`."""
    twin = copy.copy(sampler)
    if type(sampler) is BatchSampler:
        twin.sampler = with_generator(sampler.sampler, generator)
    else:
        twin.generator = generator
    return twin


def draw_base_seed(generator: Generator) -> None:
    """Draw what `iter()` of a DataLoader draws from its generator."""
    torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=generator)


@dataclass(eq=False)
class GeneratorPass:
    """The draws of one pass over a loader.

    Attributes:
        start: The state from which the order of the pass follows.
        batches: An iterator over the sampler, which draws from the shared generator.
        drawn: How often a batch was asked of that iterator.
        length: The batches of the pass; of an endless sampler, those that were listed first.
    """

    start: Tensor
    batches: Iterator[Any]
    drawn: int = 0
    length: int = 0


class SharedGenerator:
    """The copy of a user's generator, for all loaders that have the generator.

    A pass is a preview until `keep` is called, and the next pass undoes the draws of a preview.

    Attributes:
        original: The user's generator. It follows the copy, as long as the script draws nothing from it.
    """

    def __init__(self, original: Generator) -> None:
        self.original = original
        self._preparations = 0
        self._known = original.get_state()
        self._copy = self.clone(self._known)
        self._is_common = True
        self._preview: tuple[str, Tensor] | None = None  # the loader, and the state before its pass
        self._trained: set[str] = set()
        self._unbegun: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()

    def clone(self, state: Tensor) -> Generator:
        """A new generator in this state."""
        return Generator(self.original.device).set_state(state.clone())

    def agree(self, states: Sequence[Tensor]) -> None:
        """Go on from the first worker's state. A later seed reaches the copy only if all workers have this state."""
        self._preparations += 1
        self._known = self.original.get_state()
        self._is_common = all(torch.equal(state, states[0]) for state in states)
        if not torch.equal(self._known, states[0]):  # so that the worker keeps random numbers of its own
            self._known = self._known[:0]
        self.set_state(states[0])

    def get_state(self) -> Tensor:
        """The state without the draws of a preview."""
        return self._preview[1] if self._preview else self._copy.get_state()

    def set_state(self, state: Tensor) -> None:
        self._copy.set_state(state.clone())
        self.keep()

    def state_dict(self) -> dict[str, Any]:
        """The keys are part of the file format."""
        return {"state": self.get_state(), "preparations": self._preparations}

    def load_state_dict(self, own: dict[str, Any] | None, others: Sequence[dict[str, Any] | None]) -> None:
        """Load a loader's `own` state. A new loader goes on with a generator that several loaders have had."""
        seed = self._copy.initial_seed()
        for saved in filter(None, [own] if own else others):
            if own or (saved["preparations"] > 1 and self.clone(saved["state"]).initial_seed() == seed):
                self._preparations = saved["preparations"]
                self.set_state(saved["state"])

    def note_iterator(self, iterator: Any, draws_seed: bool) -> None:
        """The script has called `iter()` of a loader."""
        self._unbegun[iterator] = draws_seed

    def begin(self, iterator: Any, loader: str, sampler: Any, gather: GatherStates) -> GeneratorPass:
        """Begin a pass, at its first fetch. `sampler` is None if the loader's order is not from the generator."""
        if iterator in self._unbegun:  # else it goes beside the last pass, as in zip()
            self._undo_preview(loader)
            self._follow_new_seed(gather)
        self._preview = (loader, self.get_state())
        for _ in filter(None, self._unbegun.values()):
            draw_base_seed(self._copy)
        self._unbegun.clear()
        return GeneratorPass(self._copy.get_state(), self._iterate(sampler))

    def resume(self, iterator: Any, sampler: Any, start: Tensor, drawn: int) -> GeneratorPass:
        """Go on with a saved pass, whose draws the present state has already."""
        self._unbegun.pop(iterator, None)
        state = self.get_state()
        self._copy.set_state(start.clone())
        batches = self._iterate(sampler)
        deque(islice(batches, drawn), maxlen=0)
        self.set_state(state)
        return GeneratorPass(start, batches, drawn)

    def advance(self, draws: GeneratorPass, batches: int, trained_loader: str | None) -> None:
        """Draw as torch has done once a loader has asked its sampler for so many batches."""
        if trained_loader is not None:
            self._undo_preview(trained_loader)
        deque(islice(draws.batches, max(0, batches - draws.drawn)), maxlen=0)
        draws.drawn = max(batches, draws.drawn)
        if self._preview is None:
            self.keep()

    def keep(self, trained_loader: str | None = None) -> None:
        """The last pass is no preview: it has come to its end, or the script trains on it."""
        self._preview = None
        if trained_loader is not None:
            self._trained.add(trained_loader)
        if torch.equal(self.original.get_state(), self._known):
            self._known = self._copy.get_state()
            self.original.set_state(self._known)

    @contextmanager
    def undo_draws(self) -> Iterator[None]:
        """A context after which the copy and the user's generator are as before, whatever passes it has had."""
        own = self._copy.get_state()
        users = self.original.get_state()
        known = self._known
        preview = self._preview
        try:
            yield
        finally:
            self._copy.set_state(own)
            self.original.set_state(users)
            self._known = known
            self._preview = preview

    def _iterate(self, sampler: Any) -> Iterator[Any]:
        return iter(() if sampler is None else with_generator(sampler, self._copy))

    def _undo_preview(self, loader: str) -> None:
        """Two training loaders may each give a batch to the same step, so neither undoes the other's draws."""
        if self._preview and len({loader, self._preview[0]} & self._trained) < 2:
            self.set_state(self._preview[1])

    def _follow_new_seed(self, gather: GatherStates) -> None:
        state = self.original.get_state()
        seeded = Generator(self.original.device).manual_seed(self.original.initial_seed())
        if self._is_common and not torch.equal(state, self._known) and torch.equal(state, seeded.get_state()):
            self._known = state
            self.set_state(gather(state)[0])
