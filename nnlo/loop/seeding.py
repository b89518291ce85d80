"""The random numbers of a user's own loop: the script's before and after the training, and each worker's own within."""

from __future__ import annotations

from contextlib import ExitStack

from nnlo.loop.objects import LoopObjects
from nnlo.runtime.accelerator import global_generators
from nnlo.storage.checkpoint.serialize import Tree
from nnlo.training import seeds
from nnlo.training.seeds import EARLIER_FITS, JobSeeds, SeedPurpose


class Seeding:
    """Knows the seeds of the run, and swaps the global random generators.

    Args:
        option: The option `seed`, if it was given.
        stream: The number of this worker's random stream.
        objects: Has the models, whose earlier trainings give this run other random numbers.
    """

    def __init__(self, option: int | None, stream: int, objects: LoopObjects) -> None:
        self._fixed = None if option is None else JobSeeds(option, option)
        self._stream = stream
        self._objects = objects
        self._of_first_worker: dict[int, int] = {}
        self._in_use: JobSeeds | None = None  # while the generators are the worker's
        self._script_state = ExitStack()

    @property
    def seeds(self) -> JobSeeds:
        """The seeds of the run. Until the run has begun, they follow the first worker's script."""
        if known := self._fixed or self._in_use:
            return known
        own = seeds.read_script_seed() or 0
        base = self._of_first_worker.get(own, own)
        earlier = [EARLIER_FITS[model][0] for model in self._objects.list_trained() if model in EARLIER_FITS]
        return JobSeeds(base, base, max(earlier, default=0), is_from_script=True)

    def agree(self, first_seed: int) -> None:
        """Take the first worker's seed, unless the script seeds torch again."""
        self._of_first_worker = {seeds.read_script_seed() or 0: first_seed}

    def fix(self, job_seeds: JobSeeds) -> None:
        """The run has begun with these seeds."""
        self._fixed = job_seeds
        for model in self._objects.list_trained():
            earlier, split = EARLIER_FITS.get(model, (0, job_seeds.split))
            EARLIER_FITS[model] = (earlier + 1, split)

    def use_workers(self) -> None:
        """Put the script's random state aside, and begin the worker's stream."""
        if self._in_use is None:
            self._in_use = self.seeds
            self._script_state.enter_context(seeds.keep_random_state())
            seeds.seed_everything(seeds.derive_seed(self._in_use.training, SeedPurpose.RANK, self._stream))

    def use_scripts(self) -> None:
        """Go on with the script's random state."""
        self._in_use = None
        self._script_state.close()


def save_generators() -> Tree:
    """The states of the global generators, also those of devices. The keys are part of the file format."""
    return seeds.get_random_state() | {"devices": [generator.get_state() for generator in global_generators()[1:]]}


def load_generators(state: Tree) -> None:
    seeds.set_random_state(state)
    for generator, saved in zip(global_generators()[1:], state["devices"], strict=False):
        generator.set_state(saved)
