"""Checks the runs of an experiment, and gives each its communicator and its manager."""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar

import networkx as nx
import numpy as np
from numpy.typing import NDArray
from scipy.spatial.distance import pdist, squareform

from nnlo.algos import Pattern
from nnlo.comm import world_comm
from nnlo.comm.costs import Host
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.lists import FileList, resolve_files
from nnlo.data.stamps import DataStamp, stamp_files
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.experiments.delays import BatchDelay, make_delay_sampler
from nnlo.experiments.dinno_results import ResultsOptions
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.options import RunFactory
from nnlo.experiments.results import expected_metrics
from nnlo.experiments.runs import GRAPH_CHOICES, RunSpec
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.lidar import Drive, Survey
from nnlo.logs import SearchWarnings
from nnlo.manager import MPIManager
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.manager.order.separate_files import list_training_files, refuse_shared_rows
from nnlo.manager.provenance import fingerprint_data
from nnlo.manager.result import TrainedModel
from nnlo.resolve.data_lists import with_test_files
from nnlo.resolve.held_out import HeldOutFiles
from nnlo.storage.provenance import DataFingerprint
from nnlo.topology import Topology
from nnlo.topology.mixing import Mixing
from nnlo.training.plan.job_plan import JobPlan

T = TypeVar("T")
PROG = "ExperimentDriver"
#: Stands for the ranks of a job in which no other process takes part.
_THIS_PROCESS = SimpleNamespace(rank=0, size=1)
FIEDLER_TOLERANCE = 0.01
_GRAPH_DRAWS = 500


class RunData(NamedTuple):
    """The data of a run. Its files are inputs of the experiment, whoever has named them.

    Attributes:
        lists: Its files, by the option that stands for them, such as "train_data".
        is_in_files: False if the user's code supplies some data as objects, whose origin nnlo cannot see.
        fingerprints: Those of some samples of these objects. They can show a change, but cannot rule one out.
    """

    lists: Mapping[str, FileList]
    is_in_files: bool
    fingerprints: Sequence[DataFingerprint] = ()

    def _list_files(self, option: str) -> list[str]:
        try:
            return resolve_files(self.lists[option], option)
        except DataError:  # which the run reports, unless the user's reader takes this name
            return [str(self.lists[option])]

    def stamp(self, origin: Path) -> DataStamp:
        """The present state of the data; see `stamp_files`."""
        digest, has_only_files = stamp_files([self._list_files(option) for option in self.lists], origin)
        if self.fingerprints:
            digest = blake2b(ascii((digest, self.fingerprints)).encode(), digest_size=8).hexdigest()
        return DataStamp(digest, has_only_files and self.is_in_files)


class ExperimentPlanner:
    """Checks all runs of an experiment on one rank, and builds their communicators and managers. Raises OptionsError.

    Attributes:
        experiment: The experiment, with a number of workers for every run.
        runs: The runs to train: those whose names begin with one of `only`, or all if that is empty.
        graphs: The mixing weights of their graphs, by name; a time-varying graph has one entry per round.
    """

    def __init__(
        self, document: YamlDocument, experiment: Experiment, factory: RunFactory, only: Sequence[str] = ()
    ) -> None:
        self._document = document
        self._factory = factory
        self.virtual = experiment.options.virtual
        workers = self._default_workers(experiment.all_runs)
        self.experiment = experiment.with_workers(workers)
        all_runs = self.experiment.all_runs
        self.runs = [run for run in all_runs if not only or run.name.startswith(tuple(only))]
        if not self.runs:
            names = ", ".join(run.name for run in all_runs)
            raise OptionsError(f"--only {','.join(only)}: no run has such a name: there are {names}")
        self.graphs: dict[str, Mixing] = {}
        self._checked_data: dict[str, RunData] = {}
        for run in self.runs:
            self._call_for_run(run, self._check_and_add_graph)
        self._check_shown_metrics(all_runs)

    @cached_property
    def survey(self) -> Survey | None:
        """The scans of the experiment's robots; None without `lidar`. Raises OptionsError and DataError."""
        return Survey(self.experiment.lidar) if self.experiment.lidar else None

    def _default_workers(self, runs: Sequence[RunSpec]) -> Callable[[RunSpec], int]:
        """Return a function that gives the number of workers of a run that does not set it."""
        largest = max(runs, key=lambda run: run.ranks)
        has_unset = any(run.workers is None for run in runs)
        if self.virtual:
            most_workers = max(run.workers or 0 for run in runs)
            if not most_workers:
                self._document.fail(("experiment",), "--virtual needs to know how many workers: give 'workers: 10'")
            return lambda run: most_workers
        world_size = int(world_comm().size)
        needed = largest.ranks
        if world_size < 2:
            raise OptionsError(f"{PROG} needs ranks: mpirun -np {needed or 4} {PROG} ..., or --virtual")
        if needed > world_size or (needed < world_size and not has_unset):
            places = (*largest.place, "workers"), ("experiment", "workers")
            fix = f"{largest.workers} workers take {needed} ranks, not {world_size}: mpirun -np {needed}"
            self._document.fail(next(filter(self._document.has, places)), fix)
        return lambda run: run.max_workers(world_size)

    def _call_for_run(self, run: RunSpec, work: Callable[[RunSpec], T]) -> T:
        """Call `work`; its errors are raised with the line and the name of the run."""
        try:
            return work(run)
        except NnloError as error:
            self._document.fail(run.place, f"run '{run.name}': {error}")

    def _build_for_checks(self, run: RunSpec) -> MPIManager:
        manager = self.build_manager(run, VirtualWorld(run.ranks))
        manager.close()
        return manager

    def _check_run(self, run: RunSpec) -> MPIManager:
        """Build a manager of the run on a virtual world, and check that it can train."""
        assert run.workers is not None
        run.delay.check_workers(run.workers)
        masters = run.rank_counts[0] - 1
        if masters > 0 and run.workers % masters:
            fix = "change either number"
            raise OptionsError(f"{run.workers} workers cannot be divided equally among {masters} masters: {fix}")
        manager = self._build_for_checks(run)
        job = JobPlan.of(manager.job)
        job.algorithm.check(job.topology.workers, job.epochs)
        if self.virtual and job.algorithm.pattern is Pattern.SERVER and job.server.in_place:
            raise OptionsError("--hogwild needs shared memory, which --virtual does not simulate: drop one of them")
        if (results := run.settings.results) is not None:
            ResultsOptions(**results).check_job(job, self.survey is not None, _has_validation(manager))
        return manager

    def _metric_names(self, run: RunSpec) -> set[str]:
        """The names of the metrics that the run will have."""
        manager = self._check_run(run)
        job = JobPlan.of(manager.job)
        if job.loss.step.function(validates=True):  # only a first batch shows what a user's step returns
            return set(self.experiment.options.show)
        return expected_metrics(job, _has_validation(manager))

    def _check_and_add_graph(self, run: RunSpec) -> None:
        """Check the run, and add its graph to `graphs`, with its size in the name if one of another size has that."""
        job = JobPlan.of(self._check_run(run).job)
        workers = run.workers or 0
        if job.algorithm.pattern is not Pattern.GOSSIP or run.settings.radio_range is not None:
            return
        algorithm = job.gossip
        mixings = algorithm.mixings(workers)
        fiedler = run.settings.fiedler
        name = f"fiedler={fiedler:g} seed={_seed_of(run)} of {workers}" if fiedler else str(algorithm.graph)
        names = [name] if len(mixings) == 1 else [f"{name}, round {number}" for number in range(1, len(mixings) + 1)]
        if names[0] in self.graphs and self.graphs[names[0]].nodes != workers:
            names = [f"{label} of {workers}" for label in names]
        if algorithm.graph.graph != "none":
            self.graphs |= zip(names, mixings, strict=True)

    def _check_shown_metrics(self, runs: Iterable[RunSpec]) -> None:
        """Check `show` against all runs, selected or not: other commands may train the others."""
        if not self.experiment.options.show:
            return
        known = set[str]().union(*(self._call_for_run(run, self._metric_names) for run in runs))
        if unknown := [name for name in self.experiment.options.show if name not in known]:
            problem = f"show: no run has '{unknown[0]}': there are {', '.join(sorted(known))}"
            self._document.fail(("experiment", "show"), problem)

    def check_data(self) -> None:
        """Build the model of each run, and plan how its data are divided among its workers. Raises OptionsError."""
        for run in self.runs:
            self._call_for_run(run, self._check_run_data)
        with SearchWarnings():  # most runs have the same test data
            for run in self.runs:
                self._call_for_run(run, self._check_test_data)

    def _check_test_data(self, run: RunSpec) -> None:
        if test_files := self._find_test_files(run):
            test_files.check()

    def _find_test_files(self, run: RunSpec) -> HeldOutFiles | None:
        if self.survey is not None and run.options.get("test_data") is not None:
            raise OptionsError("test_data does not apply to 'lidar', which makes its own samples: drop it")
        options = run.training_options
        if run.settings.val_batch is not None:
            options["val_batch"] = run.settings.val_batch
        return self._factory.find_test_files(options)

    def score_test_data(self, run: RunSpec, trainer: MPIManager) -> dict[str, float] | None:
        """Score the trained model on the run's test data, in this process alone; None if the run has none."""
        test_files = self._find_test_files(run)
        if test_files is None:
            return None
        return test_files.score_trained(trainer, TrainedModel(), _THIS_PROCESS)

    def _check_run_data(self, run: RunSpec) -> None:
        manager = self._build_for_checks(run)
        manager.job.builder.build_model()
        job = JobPlan.of(manager.job).add(train_files=_list_training_files(manager), val_files=[])
        if manager.job.validate_every != 0:
            for scored in manager.job.scored_files:
                refuse_shared_rows(job.train_files, job.data, scored)
        VirtualWorld(1).run(partial(plan_training_data, job=job))
        self._checked_data[run.name] = self._describe_data(run, manager)

    def locate_data(self, run: RunSpec) -> RunData:
        """Find the data of a run, also if `--only` leaves it out: the table shows its earlier result."""
        if run.name in self._checked_data:
            return self._checked_data[run.name]
        try:
            return self._describe_data(run, self._build_for_checks(run))
        except NnloError:  # which the command that selects the run reports
            return RunData({}, is_in_files=False)

    def _describe_data(self, run: RunSpec, manager: MPIManager) -> RunData:
        if self.survey is not None:  # the scans follow from files that the folder hashes
            return RunData({}, is_in_files=True)
        train_files = manager.train_list
        with suppress(DataError):  # which the run reports
            train_files = train_files and _list_training_files(manager)
        lists = {
            "train_data": train_files,
            "val_data": manager.val_list,
            "test_data": with_test_files(run.training_options).get("test_data"),
        }
        needs_val_list = _has_validation(manager) and manager.job.config.train_split is None
        is_in_files = bool(manager.train_list) and (bool(manager.val_list) or not needs_val_list)
        fingerprints = []
        for data in (manager.job.data, manager.job.val_data):
            if isinstance(data, DatasetData):
                fingerprints.append(fingerprint_data(data))
                data.close_files()
        return RunData(lists, is_in_files, fingerprints)

    def create_world(self, run: RunSpec) -> Any:
        """The communicator of the run, or a virtual one; None on a rank that takes no part in it."""
        ranks = run.ranks
        if self.virtual:
            hosts = [Host((rank,)) for rank in range(ranks)]
            return VirtualWorld(ranks, hosts=hosts, costs=self.experiment.costs, seed=_seed_of(run))
        comm = world_comm()
        if ranks == comm.size:
            return comm
        sub_comm = comm.Split(int(comm.rank >= ranks), comm.rank)
        return sub_comm if comm.rank < ranks else None

    def build_reader(self, run: RunSpec, comm: Any, batch: int) -> MPIManager:
        """Build a manager for the run's own training and validation data, in batches of that size."""
        return self._build({**run.training_options, "batch": batch}, comm)

    def _build(self, options: Mapping[str, Any], comm: Any, **changes: Any) -> MPIManager:
        datasets = (self.survey.train, self.survey.validation) if self.survey else None
        if self.survey:
            changes["downpour_reason"] = "robots with scans of their own"
        return self._factory.build_manager(options, comm, datasets, output=None, report=False, **changes)

    def _graph_option(self, run: RunSpec) -> dict[str, Any]:
        """The option `graph` that `radio_range` or `fiedler` stands for; empty without them."""
        settings = run.settings
        if len(chosen := [name for name in GRAPH_CHOICES if run.options.get(name) is not None]) > 1:
            raise OptionsError(f"{' and '.join(chosen)} each choose the graph: keep one of them")
        if settings.fiedler is not None:
            links = disk_graph(run.workers or 0, settings.fiedler, _seed_of(run))
            return {"graph": lambda round_number: links}
        if settings.radio_range is None:
            return {}
        assert self.survey is not None
        if run.workers != len(self.survey.robots):
            raise OptionsError(f"radio_range links all {len(self.survey.robots)} robots: give as many workers")
        manager = self._build(run.training_options, VirtualWorld(run.ranks))  # tells how fast the robots move
        manager.close()
        return {"graph": partial(Drive(self.survey, JobPlan.of(manager.job)).links, settings.radio_range)}

    def build_manager(self, run: RunSpec, comm: Any) -> MPIManager:
        """Build the manager of the run on `comm`, with its delays and the experiment's validation settings."""
        options = self.experiment.options
        delay = None
        if type(run.delay) is not BatchDelay:
            nodes = Topology.of(run.ranks, *run.rank_counts).nodes
            delay = make_delay_sampler(run.delay, _seed_of(run), [node.worker for node in nodes])
        training_options = run.training_options | self._graph_option(run)
        manager = self._build(training_options, comm, verbose=options.verbose, delay=delay)
        manager.make_world = None  # a run has the workers that it names, also if its master has a GPU to itself
        if self.survey is not None:
            manager.job = self.survey.assign(manager.job)
        if options.evaluate_on == "train":
            if manager.job.config.train_split is not None:
                raise OptionsError("train_split has no effect with 'evaluate_on: train': drop one of them")
            manager.val_list = manager.train_list and _list_training_files(manager)
            manager.job = replace(manager.job, val_data=copy.copy(manager.job.data))
        if (val_batch := run.settings.val_batch) is not None and _has_validation(manager):
            manager.job = replace(manager.job, val_data=copy.copy(manager.job.val_data))
            manager.job.val_data.batch_size = val_batch
        if "validate_every" not in run.options and manager.job.config.training.validation_freq is None:
            interval = options.batches_between(JobPlan.of(manager.job).step_batches)
            manager.job = replace(manager.job, validate_every=interval)
        return manager


def _has_validation(manager: MPIManager) -> bool:
    job = manager.job
    return manager.val_list is not None or job.config.train_split is not None or job.val_data is not job.data


def _seed_of(run: RunSpec) -> int:
    return int(run.options.get("seed", 0))


def _list_training_files(manager: MPIManager) -> list[str]:
    return list_training_files(manager.train_list, manager.job.data, manager.job.scored_files)


def fiedler_value(links: NDArray[np.bool_]) -> float:
    """The second smallest eigenvalue of the Laplacian of this adjacency matrix; 0 if the graph is not connected."""
    return float(nx.laplacian_spectrum(nx.from_numpy_array(links), weight=None)[1])


@lru_cache(maxsize=64)
def disk_graph(nodes: int, fiedler: float, seed: int) -> NDArray[np.bool_]:
    """The adjacency matrix of random points in a square, linked within the radius that gives this Fiedler value.

    Raises OptionsError if no draw comes within FIEDLER_TOLERANCE of it.
    """
    rng = np.random.default_rng([seed, nodes])
    draws = _GRAPH_DRAWS if nodes > 1 and fiedler <= nodes else 0
    for _ in range(draws):
        links = _link_nearest(pdist(rng.random((nodes, 2))), max(fiedler - FIEDLER_TOLERANCE, 1e-6))
        if abs(fiedler_value(links) - fiedler) <= FIEDLER_TOLERANCE:
            return links
    raise OptionsError(f"fiedler: no graph of {nodes} nodes with the value {fiedler:g} was found: change one of them")


def _link_nearest(distances: NDArray[np.float64], least: float) -> NDArray[np.bool_]:
    """The graph of the smallest radius whose Fiedler value is at least `least`; it never falls with further edges."""
    radii = np.sort(distances).tolist()
    found = bisect_left(
        radii, least, hi=len(radii) - 1, key=lambda radius: fiedler_value(squareform(distances <= radius))
    )
    return np.asarray(squareform(distances <= radii[found]))
