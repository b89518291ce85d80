"""`landscape:` in an experiment: measures the minimum of each run after its training, and draws them all."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from nnlo.comm.base import Transport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.file_names import file_stems
from nnlo.experiments.results import RunResult
from nnlo.experiments.runs import RunSpec
from nnlo.experiments.yaml_document import flags_as_keys
from nnlo.landscape.analysis import Analysis
from nnlo.landscape.options import LandscapeOptions
from nnlo.landscape.plots import Results, draw, draw_comparison
from nnlo.manager import MPIManager
from nnlo.manager.sharing import all_gather_tensors
from nnlo.options import build_options, option
from nnlo.tensors.module_state import ModuleState, copy_state
from nnlo.training.config.core import DataArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.snapshots import SnapshotKeeper


@dataclass(frozen=True, kw_only=True)
class MinimaOptions(LandscapeOptions):
    """The settings under `landscape`."""

    batch: int = option(DataArguments.batch, help="samples that the model gets at once", at_least=1)
    snapshots_per_epoch: int | None = option(None, help="snapshots for the plane of each run", at_least=1)

    def check(self) -> None:
        super().check()
        if "path" in self.measure:
            raise OptionsError("a path is between two runs: drop it, and give their weights to nnlo landscape")
        if self.measure and ("plane" in self.measure) != bool(self.snapshots_per_epoch):
            raise OptionsError("plane in measure and snapshots_per_epoch need each other: give both or none")


class _SnapshotsInMemory(SnapshotKeeper):
    """Keeps the snapshots in `states`, by their epochs."""

    def __init__(self, per_epoch: int) -> None:
        super().__init__(per_epoch)
        self.states: dict[float, ModuleState] = {}

    def check(self, measured: Collection[str]) -> None:
        """Check nothing: snapshots in memory need no folder."""

    def keep(self, epoch: float) -> None:
        self.states[epoch] = copy_state(self.manager.model)


class MinimumProbe:
    """Measures the minimum that a manager's training ends in; every rank of the run creates one before it trains."""

    def __init__(self, trainer: MPIManager, options: MinimaOptions) -> None:
        self._trainer = trainer
        self._options = options
        self._snapshots = _SnapshotsInMemory(options.snapshots_per_epoch or 0)
        if options.snapshots_per_epoch:
            trainer.callbacks.append(self._snapshots)
            trainer.job = replace(trainer.job, snapshots_per_epoch=options.snapshots_per_epoch)

    def add_to(self, result: RunResult | None, run: RunSpec, reader: MPIManager) -> RunResult | None:
        """The result with its landscape, or as failed if that cannot be measured; all ranks of the run call this.

        `result` is None on all but rank 0. `reader` is a manager for the run's data, in the batches to measure with.
        """
        reader.close()
        model = self._trainer.model
        is_virtual = isinstance(self._trainer.world, VirtualWorld)

        async def measure(transport: Transport) -> dict[str, Any]:
            own = None
            if model is not None and result is not None and result.is_complete:
                own = (copy_state(model), self._snapshots.states)
            shared = (await all_gather_tensors(transport, own))[0]
            if shared is None:
                return {}
            state, snapshots = shared
            analysis = Analysis(
                manager=reader,
                weights=[(run.name, state)],
                trajectories={run.name: list(snapshots.items())} if snapshots else {},
                options=self._options,
                devices=build_options(DeviceArguments, run.options),
            )
            return await analysis.run(transport)

        try:
            world = VirtualWorld(1) if is_virtual else self._trainer.world
            landscape = world.run(measure)
        except (OptionsError, DataError) as error:
            return result and replace(result, outcome=f"failed: landscape: {flags_as_keys(error)}")
        return result and replace(result, landscape=landscape or {})


def draw_minima(folder: Path, title: str, results: Sequence[RunResult]) -> list[Path]:
    """Write the pictures of the runs that have a landscape; those of a single run go to the subfolder landscape."""
    groups: dict[str, list[Results]] = {}
    stems = file_stems(result.name for result in results)
    own_pictures = []
    for result in (result for result in results if result.landscape):
        groups.setdefault(re.sub(r" seed=\d+", "", result.name), []).append(result.landscape)
        grids = {key: value for key, value in result.landscape.items() if key not in ("density", "slice")}
        own_pictures += draw(grids, folder / "landscape", stems[result.name])
    comparisons = draw_comparison(folder, title, groups) if groups else []
    return [*comparisons, *{path.parent for path in own_pictures}]
