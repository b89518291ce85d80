"""Trains the runs of an experiment one after another on all ranks, and records their results on rank 0.

On the virtual clock, further processes train some of the runs at the same time.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.experiments.batches import Batches
from nnlo.experiments.files import ExperimentFiles, NoFiles
from nnlo.experiments.planner import Experimenter
from nnlo.experiments.pool import Helpers, Trained, cores, taken
from nnlo.experiments.results import Result, failed, result_of, typical
from nnlo.experiments.runs import Run
from nnlo.experiments.summary import as_text
from nnlo.training.history import versions

OnFirst = Callable[[Callable[[], Any]], Any]
"""Calls a function on rank 0 and returns its result, or raises its error, on all ranks."""


class Record:
    """Rank 0's record of the experiment. `results`: those of the runs trained by this command, by name."""

    files: ExperimentFiles

    def __init__(self, experimenter: Experimenter) -> None:
        self._experimenter, self._experiment = experimenter, experimenter.experiment
        self._all = [*self._experiment.runs, *self._experiment.references]
        self.results: dict[str, Result] = {}
        self._turn = threading.Lock()

    def begin(self) -> list[str]:
        """Check models and data, then create the folder; returns the names of the runs that are already complete."""
        self._experimenter.check_data()
        options = self._experiment.options
        self.files = (ExperimentFiles if options.writeout else NoFiles)(self._experiment)
        self.files.open(versions(), self._experimenter.graphs)
        complete = [one.name for one in self._all if self.files.result(one)]
        asked = self._experimenter.runs
        there = len({one.name for one in asked}.intersection(complete))
        where = self.files.path if options.writeout else options.name
        done = f", {there} of them complete" if there else ""
        print(f"{where}: {len(asked)} run{'s' * (len(asked) != 1)}{done}", flush=True)
        return complete

    def keep(self, one: Run, result: Result, batches: Batches | None) -> None:
        """Record a result; several threads may do so."""
        with self._turn:
            self.results[one.name] = result
            self.files.keep(one, result, batches)
            print(f"{one.name}: {told(result, self._experiment.options.show)}", flush=True)

    def end(self) -> None:
        """Write the table and the plots of the runs trained now and of those completed earlier, selected or not.

        Raises TrainingError if any of them failed.
        """
        known = (self.results.get(one.name) or self.files.result(one) for one in self._all)
        results = [one for one in known if one is not None]
        left = self.files.finish(results)
        text = as_text(results, self._experiment.options.show)
        print("\n".join([text, *(f"  {path}" for path in left)]), flush=True)
        if faults := [f"{one.name}: {one.outcome}" for one in results if not one.done]:
            raise TrainingError(f"{len(faults)} of {len(results)} runs failed: {'; '.join(faults)}")


def run_all(
    experimenter: Experimenter, on_first: OnFirst, elsewhere: Callable[[str], Trained], processes: int | None
) -> None:
    """Train the selected runs that are not complete yet.

    elsewhere: trains the run of that name in another process. processes: how many train on the virtual clock at the
    same time; None for one per core. Raises OptionsError or DataError before any training if one of the runs cannot
    work, and TrainingError at the end if any failed.
    """
    record = Record(experimenter)
    complete = set(on_first(record.begin))
    left = deque(one for one in experimenter.runs if one.name not in complete)
    most = (processes or cores()) if experimenter.virtual else 1
    with Helpers(max(0, min(most, len(left)) - 1), left, elsewhere, record.keep):
        for one in taken(left):
            if (found := trained(experimenter, one)) is not None:
                record.keep(one, *found)
    # All ranks wait here: one that left early would keep a core busy in MPI_Finalize until the others arrive.
    on_first(record.end)


def trained(experimenter: Experimenter, one: Run) -> Trained | None:
    """Train one run on its ranks; None on all but rank 0. A failure, such as divergence, is a result too."""
    world = experimenter.world(one)
    if world is None:
        return None
    manager = experimenter.manager(one, world)
    batches = Batches() if experimenter.experiment.options.keep_batches else None
    manager.callbacks += [batches] if batches else []
    virtual = isinstance(world, VirtualWorld)
    try:
        history = manager.train()
    except (OptionsError, DataError, TrainingError) as error:
        return (failed(one, error, virtual), None) if virtual or world.rank == 0 else None
    return None if history is None else (result_of(one, history, virtual), batches)


def told(result: Result, show: tuple[str, ...]) -> str:
    """The result of a run in one line of text."""
    if not result.done:
        return result.outcome
    found = {name: typical(result.last, name) for name in result.metrics(show)}
    clock = "on the virtual clock" if result.virtual else "of training"
    figures = ", ".join(f"{name} {value:.4g}" for name, value in found.items())
    early = ", stopped early" if result.outcome == "stopped" else ""
    return f"{figures} after {result.seconds:.3g} s {clock}{early}"
