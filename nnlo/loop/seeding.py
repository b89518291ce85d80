"""The random numbers of a user's own loop: the script's before and after the training, and each worker's own within."""

from __future__ import annotations

from contextlib import ExitStack

from nnlo.runtime.accelerator import global_generators
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.training.seeds import (
    SeedPurpose,
    derive_seed,
    get_random_state,
    keep_random_state,
    read_script_seed,
    seed_everything,
    set_random_state,
)


class Seeding:
    """Knows the seed of the run, and swaps the global random generators.

    Args:
        option: The option `seed`, if it was given.
        stream: The number of this worker's random stream.

    Attributes:
        is_workers: Whether the generators are those of the worker.
    """

    def __init__(self, option: int | None, stream: int) -> None:
        self._fixed = option
        self._stream = stream
        self._of_first_worker: dict[int, int] = {}
        self._seed_before = 0
        self._script_state = ExitStack()
        self.is_workers = False

    @property
    def seed(self) -> int:
        """The seed of the run. Until that has begun, it follows the script's, as the first worker has it."""
        if self._fixed is not None:
            return self._fixed
        if self.is_workers:
            return self._seed_before
        own = read_script_seed() or 0
        return self._of_first_worker.get(own, own)

    def agree(self, first_seed: int) -> None:
        """Take the first worker's seed, unless the script seeds torch again."""
        self._of_first_worker = {read_script_seed() or 0: first_seed}

    def fix(self, seed: int) -> None:
        """The run has begun with this seed."""
        self._fixed = seed

    def use_workers(self) -> None:
        """Put the script's random state aside, and begin the worker's stream."""
        if not self.is_workers:
            self._seed_before = self.seed
            self._script_state.enter_context(keep_random_state())
            self.is_workers = True
            seed_everything(derive_seed(self.seed, SeedPurpose.RANK, self._stream))

    def use_scripts(self) -> None:
        """Go on with the script's random state."""
        self.is_workers = False
        self._script_state.close()


def save_generators() -> Tree:
    """The states of the global generators, also those of devices. The keys are part of the file format."""
    return get_random_state() | {"devices": [generator.get_state() for generator in global_generators()[1:]]}


def load_generators(state: Tree) -> None:
    set_random_state(state)
    for generator, saved in zip(global_generators()[1:], state["devices"], strict=False):
        generator.set_state(saved)
