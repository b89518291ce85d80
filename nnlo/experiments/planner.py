"""Checks the runs of an experiment, and gives each its communicator and its manager."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from nnlo.algos import Pattern
from nnlo.comm import world_comm
from nnlo.comm.costs import Host
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.lists import file_list
from nnlo.errors import NnloError, OptionsError
from nnlo.experiments.delays import Delay, drawn
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.results import measured
from nnlo.experiments.runs import Run, Trains
from nnlo.experiments.yaml_document import Document
from nnlo.manager import MPIManager
from nnlo.manager.data_setup import training_intake
from nnlo.topology import Topology
from nnlo.topology.mixing import Mixing

T = TypeVar("T")
PROG = "ExperimentDriver"


class Experimenter:
    """Builds the managers of all runs on one rank, after a check of each. Raises OptionsError if a run cannot work.

    only: prefixes of the names of the runs to train; all runs if empty. `graphs`: the mixing weights of the runs'
    communication graphs, by name, with one entry per round if several take turns.
    """

    def __init__(self, document: Document, experiment: Experiment, trains: Trains, only: Sequence[str] = ()) -> None:
        self._document, self._trains = document, trains
        self.virtual = experiment.options.virtual
        workers = self._workers([*experiment.runs, *experiment.references])
        self.experiment = experiment.with_workers(workers)
        every = [*self.experiment.runs, *self.experiment.references]
        self.runs = [one for one in every if not only or one.name.startswith(tuple(only))]
        if not self.runs:
            names = ", ".join(one.name for one in every)
            raise OptionsError(f"--only {','.join(only)}: no run has such a name: there are {names}")
        self.graphs: dict[str, Mixing] = {}
        for one in self.runs:
            self._attempt(one, self._note)
        self._check_shown(every)

    def _workers(self, runs: Sequence[Run]) -> Callable[[Run], int]:
        """The number of workers of a run that does not set it."""
        largest, unset = max(runs, key=lambda one: one.ranks), any(one.workers is None for one in runs)
        if self.virtual:
            most = max(one.workers or 0 for one in runs)
            if not most:
                self._document.fail(("experiment",), "--virtual needs to know how many workers: give 'workers: 10'")
            return lambda one: most
        found, needed = int(world_comm().size), largest.ranks
        if found < 2:
            raise OptionsError(f"{PROG} needs ranks: mpirun -np {needed or 4} {PROG} ..., or --virtual")
        if needed > found or (needed < found and not unset):
            places = (*largest.place, "workers"), ("experiment", "workers")
            fix = f"{largest.workers} workers take {needed} ranks, not {found}: mpirun -np {needed}"
            self._document.fail(next(filter(self._document.has, places)), fix)
        return lambda one: one.filling(found)

    def _attempt(self, one: Run, work: Callable[[Run], T]) -> T:
        """Call `work`; its errors are raised with the line and the name of the run."""
        try:
            return work(one)
        except NnloError as error:
            self._document.fail(one.place, f"run '{one.name}': {error}")

    def _checked(self, one: Run) -> MPIManager:
        """A manager of the run, which can be trained."""
        assert one.workers is not None
        one.delay.check_workers(one.workers)
        masters = one.shape[0] - 1
        if masters > 0 and one.workers % masters:
            raise OptionsError(f"{one.workers} workers cannot be divided equally among {masters} masters: change one")
        manager = self.manager(one, VirtualWorld(one.ranks))
        manager.close()
        job = manager.job
        job.algorithm.check(job.topology.workers, job.epochs)
        if self.virtual and job.algorithm.pattern is Pattern.SERVER and job.server.in_place:
            raise OptionsError("--hogwild needs shared memory, which --virtual does not simulate: drop one of them")
        return manager

    def _figures(self, one: Run) -> set[str]:
        """The names of the figures that the run will have."""
        manager = self._checked(one)
        return measured(manager.job, manager.val_list is not None or manager.job.train_split is not None)

    def _note(self, one: Run) -> None:
        """Check the run, and add its graph to `graphs`, with its size in the name if one of another size has that."""
        job, workers = self._checked(one).job, one.workers or 0
        if job.algorithm.pattern is not Pattern.GOSSIP:
            return
        algorithm = job.gossip
        turns, name = algorithm.mixings(workers), str(algorithm.graph)
        names = [name] if len(turns) == 1 else [f"{name}, round {number}" for number in range(1, len(turns) + 1)]
        if names[0] in self.graphs and self.graphs[names[0]].nodes != workers:
            names = [f"{one} of {workers}" for one in names]
        if algorithm.graph.graph != "none":
            self.graphs |= zip(names, turns, strict=True)

    def _check_shown(self, every: Iterable[Run]) -> None:
        """Runs that are left out count too: this may be one of several processes that train the experiment's runs."""
        if not self.experiment.options.show:
            return
        known = set[str]().union(*(self._attempt(one, self._figures) for one in every))
        if unknown := [name for name in self.experiment.options.show if name not in known]:
            complaint = f"show: no run has '{unknown[0]}': there are {', '.join(sorted(known))}"
            self._document.fail(("experiment", "show"), complaint)

    def check_data(self) -> None:
        """Build the model of each run, and plan how to deal its data to its workers. Raises OptionsError."""
        for one in self.runs:
            self._attempt(one, self._deal)

    def _deal(self, one: Run) -> None:
        manager = self.manager(one, VirtualWorld(one.ranks))
        manager.close()
        manager.job.builder.build_model()
        job = replace(manager.job, train_files=file_list(manager.train_list, "--train-data"))
        VirtualWorld(1).run(partial(training_intake, job=job))

    def world(self, one: Run) -> Any:
        """The communicator of the run, or a virtual one; None on a rank that takes no part in it."""
        ranks = one.ranks
        if self.virtual:
            hosts = [Host((rank,)) for rank in range(ranks)]
            return VirtualWorld(ranks, hosts=hosts, costs=self.experiment.costs, seed=seed_of(one))
        comm = world_comm()
        if ranks == comm.size:
            return comm
        part = comm.Split(int(comm.rank >= ranks), comm.rank)
        return part if comm.rank < ranks else None

    def manager(self, one: Run, comm: Any) -> MPIManager:
        options = self.experiment.options
        delay = None
        if type(one.delay) is not Delay:
            nodes = Topology.of(one.ranks, *one.shape).nodes
            delay = drawn(one.delay, seed_of(one), [node.worker for node in nodes])
        changes = {"output": None, "verbose": options.verbose, "report": False, "delay": delay}
        manager = self._trains.manager(one.options, comm, **changes)
        if options.evaluate_on == "train":
            if manager.job.train_split is not None:
                raise OptionsError("train_split has no effect with 'evaluate_on: train': drop one of them")
            manager.val_list = manager.train_list
        if "validate_every" not in one.options:
            every = options.batches_between(manager.job.round_batches)
            manager.job = replace(manager.job, validate_every=every)
        return manager


def seed_of(one: Run) -> int:
    return int(one.options.get("seed", 0))
