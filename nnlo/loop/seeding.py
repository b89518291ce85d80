"""The seeds of a custom loop, and the start of each worker's random stream."""

from __future__ import annotations

import torch

from nnlo.comm.base import Transport
from nnlo.loop.state import LoopState
from nnlo.manager.sharing import all_gather_tensors
from nnlo.runtime.accelerator import device_generator
from nnlo.runtime.rng import RngState, read_numpy_seed
from nnlo.training import seeds
from nnlo.training.seeds import EARLIER_FITS, JobSeeds, SeedPurpose


async def share_random_states(workers: Transport, device: torch.device, splits_batches: bool) -> None:
    """With split batches, give all workers the first one's global generators, so that their scripts draw alike.

    Workers that the script has seeded differently keep their states. All workers call this in any case, so that those
    with other options than the first do not wait for ever.
    """
    generator = device_generator(device)
    own = None
    if splits_batches and workers.rank == 0:
        own = (RngState().state_dict(), generator.get_state() if generator else None)
    offers = await all_gather_tensors(workers, (seeds.read_script_seed(), read_numpy_seed(), own))
    torch_seeds, numpy_seeds, states = zip(*offers, strict=True)
    is_seeded_by_rank = any(len(set(found) - {None}) > 1 for found in (torch_seeds, numpy_seeds))
    if states[0] is None or workers.rank == 0 or is_seeded_by_rank:
        return
    on_host, on_device = states[0]
    RngState.from_state_dict(on_host, is_scripts=True).restore()
    if generator and on_device is not None:
        generator.set_state(on_device)


class Seeding:
    """Chooses the run's seeds, and starts and ends this worker's own random stream.

    `option` is the option `seed`, if it was given. A model that was trained before gets other random numbers.
    """

    def __init__(self, option: int | None, stream: int, state: LoopState) -> None:
        self._fixed = None if option is None else JobSeeds(option, option)
        self._stream = stream
        self._objects = state.objects
        self._generators = state.generators
        self._of_first_worker: dict[int, int] = {}
        self._in_use: JobSeeds | None = None  # between `begin_stream` and `end_stream`

    @property
    def seeds(self) -> JobSeeds:
        """The seeds of the run. Without the option `seed`, they derive from the torch seed of the first worker."""
        if known := self._fixed or self._in_use:
            return known
        own = seeds.read_script_seed() or 0
        base = self._of_first_worker.get(own, own)
        earlier = [EARLIER_FITS[model][0] for model in self._objects.list_trained() if model in EARLIER_FITS]
        return JobSeeds(base, base, max(earlier, default=0), is_from_script=True)

    @property
    def common_seed(self) -> int:
        """A seed that is equal on all workers even before they have communicated: 0 until the run's seed is fixed."""
        return self._fixed.training if self._fixed else 0

    def agree(self, first_seed: int) -> None:
        """Adopt the first worker's torch seed as the run's seed, unless the script seeds torch again later."""
        self._of_first_worker = {seeds.read_script_seed() or 0: first_seed}

    def fix(self, job_seeds: JobSeeds) -> None:
        """Fix the run's seeds when training starts, and count this training for each trained model."""
        self._fixed = job_seeds
        for model in self._objects.list_trained():
            earlier, split = EARLIER_FITS.get(model, (0, job_seeds.split))
            EARLIER_FITS[model] = (earlier + 1, split)

    def begin_stream(self) -> None:
        """Seed the global generators with this worker's own random stream, unless that has been done."""
        if self._in_use is None:
            self._in_use = self.seeds
            self._generators.begin(seeds.derive_seed(self._in_use.training, SeedPurpose.RANK, self._stream))

    def end_stream(self) -> None:
        """Discard the worker's random stream, and restore the script's RNG state."""
        self._in_use = None
        self._generators.end()
