"""Trains the runs of an experiment one after another on all ranks, and records their results on rank 0.

A run on the virtual clock keeps only one core busy, so a pool of further processes trains some runs at the same time.
"""

from __future__ import annotations

import multiprocessing
import signal
import tempfile
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from types import TracebackType
from typing import Any, TypeAlias

import torch

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.experiments.dinno_results import ResultsOptions, ResultsRecorder
from nnlo.experiments.files import ExperimentFiles, name_node_results
from nnlo.experiments.mapping import MAPS_FILE
from nnlo.experiments.minima import MinimumProbe
from nnlo.experiments.planner import ExperimentPlanner
from nnlo.experiments.results import (
    WEIGHTS_FILE,
    RunResult,
    UpdateLog,
    failure_result,
    metric_value,
    record_bytes_sent,
    result_from_history,
)
from nnlo.experiments.reuse.user_modules import hash_user_modules
from nnlo.experiments.runs import RunSpec
from nnlo.experiments.summary import format_table
from nnlo.lidar.maps import MapRecorder
from nnlo.logs import LOG
from nnlo.manager import MPIManager
from nnlo.reporting.files import OutputFiles
from nnlo.resolve.held_out import may_lose_ranks
from nnlo.runtime.threads import allowed_cores, count_read_threads, limit_threads
from nnlo.storage.serialize import save_to_bytes
from nnlo.text.redaction import redact_message
from nnlo.training.history import package_versions
from nnlo.training.plan.job_plan import JobPlan

_LISTED_NAMES = 3
#: Calls a function on rank 0 and returns its result, or raises its error, on all ranks.
RankZeroCall = Callable[[Callable[[], Any]], Any]
RunOutput: TypeAlias = "tuple[RunResult, UpdateLog | None]"

#: A new process takes seconds to import torch, so none is started for experiments shorter than this.
START_DELAY_SECONDS = 5.0
#: Seconds between checks, while a process starts, whether any run is left for it.
POLL_SECONDS = 0.1
KILLED_MESSAGE = "its process has ended too early, perhaps killed for want of memory: lower --processes"
#: Not forked: torch's threads do not survive that.
SPAWN_CONTEXT = multiprocessing.get_context("spawn")


class _ResultRecorder:
    """Stores and prints the results on rank 0. `results` has those of the runs that this command trained, by name."""

    files: ExperimentFiles | None = None

    def __init__(self, planner: ExperimentPlanner) -> None:
        self._planner = planner
        self._experiment = planner.experiment
        self.results: dict[str, RunResult] = {}
        self._lock = threading.Lock()

    def begin(self) -> list[str]:
        """Check models and data, then create the folder; returns the names of the runs that are already complete."""
        self._planner.check_data()
        options = self._experiment.options
        selected = {run.name for run in self._planner.runs}
        if options.writeout:
            data = {run.name: self._planner.locate_data(run) for run in self._experiment.all_runs}
            self.files = ExperimentFiles(self._experiment, data=data, selected=selected)
            self.files.create(package_versions(), self._planner.graphs)
        complete = {run.name: result for run in self._experiment.all_runs if (result := self._load_result(run))}
        complete_count = len(selected.intersection(complete))
        where = self.files.path if self.files else options.name
        note = f", {complete_count} of them complete" if complete_count else ""
        print(f"{where}: {len(selected)} run{'s' * (len(selected) != 1)}{note}", flush=True)
        if self.files:
            self._report_reuse(self.files, complete)
        return list(complete)

    def _report_reuse(self, files: ExperimentFiles, complete: Mapping[str, RunResult]) -> None:
        """Say where results come from, and why runs with an earlier result are trained again."""
        for folder, count in Counter(earlier.folder.path for earlier in files.copied.values()).items():
            print(f"{count} unchanged run{'s' * (count != 1)} copied from {folder}", flush=True)
        advice = "give the experiment another name to train all runs again"
        if complete and files.unverified_code:
            code = _abridge(files.unverified_code)
            print(f"the complete runs have no hash of {code}: if your code has changed, {advice}", flush=True)
        if complete and not files.is_repeated:
            print(f"if a file that your code opens by itself has changed, {advice}", flush=True)
        repeated = defaultdict(list)
        for run in self._planner.runs:
            if run.name not in complete and (reason := files.earlier.explain(run)):
                repeated[reason].append(run.name)
        for reason, names in repeated.items():
            print(f"training {_abridge(names)} again: {reason}", flush=True)

    def _load_result(self, run: RunSpec) -> RunResult | None:
        return self.files.load_result(run) if self.files else None

    def add_result(self, run: RunSpec, result: RunResult, update_log: UpdateLog | None) -> None:
        """Record a result; several threads may do so."""
        with self._lock:
            self.results[run.name] = replace(result, files={}, modules={})
            if self.files:
                self.files.save_result(run, result, update_log)
            print(f"{run.name}: {_format_result(result, self._experiment.options.show)}", flush=True)

    def end(self) -> None:
        """Write the table and the plots of the runs trained now and of those completed earlier, selected or not.

        Raises TrainingError if any of them failed.
        """
        known = (self.results.get(run.name) or self._load_result(run) for run in self._experiment.all_runs)
        results = [result for result in known if result is not None]
        paths = self.files.write_summary(results, self._planner.survey) if self.files else []
        text = format_table(results, self._experiment.options.show)
        print("\n".join([text, *(f"  {path}" for path in paths)]), flush=True)
        if self.files and (outdated := self.files.list_runs_with_changed_data()):
            LOG.warning(
                "the data files of %s have changed during the experiment: start it again before you compare its runs",
                _abridge(outdated),
            )
        if failures := [f"{result.name}: {result.outcome}" for result in results if not result.is_complete]:
            raise TrainingError(f"{len(failures)} of {len(results)} runs failed: {'; '.join(failures)}")


def train_all_runs(
    planner: ExperimentPlanner,
    on_rank_zero: RankZeroCall,
    train_by_name: Callable[[str], RunOutput],
    processes: int | None,
) -> None:
    """Train the selected runs that are not complete yet.

    Args:
        train_by_name: Trains the run of that name in another process.
        processes: How many runs train at the same time on the virtual clock; None for one per core.

    Raises:
        OptionsError, DataError: Before any training, if one of the runs cannot work.
        TrainingError: At the end, if any run failed.
    """
    recorder = _ResultRecorder(planner)
    complete = set(on_rank_zero(recorder.begin))
    pending = deque(run for run in planner.runs if run.name not in complete)
    parallel = (processes or len(allowed_cores())) if planner.virtual else 1
    with RunPool(max(0, min(parallel, len(pending)) - 1), pending, train_by_name, recorder.add_result):
        for run in _take_runs(pending):
            if (outcome := train_run(planner, run)) is not None:
                recorder.add_result(run, *outcome)
    # All ranks wait here: one that left early would keep a core busy in MPI_Finalize until the others arrive.
    on_rank_zero(recorder.end)


def train_run(planner: ExperimentPlanner, run: RunSpec) -> RunOutput | None:
    """Train one run on its ranks; None on all but rank 0. A failure, such as divergence, is a result too."""
    world = planner.create_world(run)
    if world is None:
        return None
    manager = planner.build_manager(run, world)
    update_log = UpdateLog() if planner.experiment.options.keep_batches else None
    manager.callbacks += [update_log] if update_log else []
    survey = planner.survey
    maps = MapRecorder(survey) if survey else None
    is_solo = run in planner.experiment.baselines
    options = None if run.settings.results is None else ResultsOptions(**run.settings.results)
    recorder = ResultsRecorder(options, survey, is_solo) if options else None
    manager.callbacks += filter(None, (maps, recorder))
    virtual = isinstance(world, VirtualWorld)
    landscape = planner.experiment.landscape
    probe = landscape and MinimumProbe(manager, landscape)
    try:
        history = manager.train()
    except (OptionsError, DataError, TrainingError) as error:
        return (failure_result(run, error, virtual), None) if virtual or world.rank == 0 else None
    result = None if history is None else result_from_history(run, history, virtual)
    if result is not None:
        result = record_bytes_sent(result, JobPlan.of(manager.job).has_server)
        files = {MAPS_FILE: maps.contents()} if maps else {}
        if options and recorder:
            stem = name_node_results(run, run.name, is_solo)
            files |= {stem + ending: contents for ending, contents in recorder.contents().items()}
        result = replace(result, files={name: save_to_bytes(contents) for name, contents in files.items()})
    if probe and landscape:
        result = probe.add_to(result, run, planner.build_reader(run, world, landscape.batch))
    if result is not None:
        result = _add_weights_and_test(result, planner, run, manager)
    modules = _gather_user_modules(manager)
    return None if result is None else (replace(result, modules=modules), update_log)


def _gather_user_modules(manager: MPIManager) -> dict[str, dict[str, str]]:
    """The user's modules on all ranks of a run, which all call this: a module may be imported only in a step."""
    own = hash_user_modules()
    if isinstance(manager.world, VirtualWorld) or may_lose_ranks():
        return own
    of_ranks = manager.world.run(lambda transport: all_gather_object(transport, own)) or []  # None off rank 0
    return {name: module for modules in reversed(of_ranks) for name, module in modules.items()}


def _abridge(names: Sequence[str]) -> str:
    """The first few names, and how many more there are."""
    rest = len(names) - _LISTED_NAMES
    return ", ".join(f"'{name}'" for name in names[:_LISTED_NAMES]) + (f" and {rest} more" if rest > 0 else "")


def _format_result(result: RunResult, show: tuple[str, ...]) -> str:
    """The result of a run in one line of text."""
    if not result.is_complete:
        return result.outcome
    metrics = {name: metric_value(result.last, name) for name in result.metrics(show)}
    clock = "on the virtual clock" if result.virtual else "of training"
    values = ", ".join(f"{name} {value:.4g}" for name, value in metrics.items())
    early = ", stopped early" if result.outcome == "stopped" else ""
    return f"{values} after {result.seconds:.3g} s {clock}{early}"


def _add_weights_and_test(
    result: RunResult, planner: ExperimentPlanner, run: RunSpec, trainer: MPIManager
) -> RunResult:
    """Add the weights for `save_model` and the score for `test_data`. An error in either makes the run a failure.

    Only rank 0 calls this, since no other rank is sure to have the final weights.
    """
    try:
        if run.options.get("save_model"):
            assert trainer.model is not None
            with tempfile.TemporaryDirectory(prefix="nnlo-") as scratch:  # a process of the pool has no folder
                files = OutputFiles(Path(scratch))
                files.write_weights(trainer.model)
                weights = {WEIGHTS_FILE + path.suffix: path.read_bytes() for path in files.written}
            result = replace(result, files={**result.files, **weights})
        if result.is_complete and (test := planner.score_test_data(run, trainer)) is not None:
            result = replace(result, scores={**result.scores, "test": test})
    except (OptionsError, DataError, TrainingError) as error:
        return replace(result, outcome=redact_message(f"failed: {error}"))
    return result


def _take_runs(pending: deque[RunSpec]) -> Iterator[RunSpec]:
    """Take runs from `pending` until none is left; several threads may do so."""
    with suppress(IndexError):
        while True:
            yield pending.popleft()


class RunPool:
    """A context in which further processes take runs from the queue that this process works on.

    Leaving it waits for their runs. If this process is interrupted, they are terminated.

    Args:
        count: The largest number of further processes.
        train: Trains the run of that name in another process; it must be picklable.
        on_result: Called with each run, its result and its log of updates, from several threads.
    """

    def __init__(
        self, count: int, pending: deque[RunSpec], train: Callable[[str], RunOutput], on_result: Callable[..., None]
    ) -> None:
        self._pending = pending
        self._train = train
        self._on_result = on_result
        self._closing = threading.Event()
        self._processes: list[multiprocessing.process.BaseProcess] = []
        self._count = count
        self._threads = ThreadPoolExecutor(max(1, count))
        self._futures: list[Future[None]] = []
        self._aborted = False
        self._torch_threads = torch.get_num_threads()
        self._read_threads = max(1, count_read_threads() // (1 + count))
        self._limits = ExitStack()

    def __enter__(self) -> None:
        torch.set_num_threads(max(1, self._torch_threads // (1 + self._count)))
        self._limits.enter_context(limit_threads(read=self._read_threads))
        self._futures = [self._threads.submit(self._supervise_process) for _ in range(self._count)]

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._closing.set()
        try:
            if kind is None:
                for future in self._futures:
                    future.result()
        finally:  # also if this process is interrupted while it waits
            self._aborted = True
            self._pending.clear()
            for process in self._processes:
                process.terminate()
            self._threads.shutdown()
            torch.set_num_threads(self._torch_threads)
            self._limits.close()

    def _supervise_process(self) -> None:
        """Start a process and give it runs, one after another."""
        if self._closing.wait(START_DELAY_SECONDS):
            return
        connection, child_connection = SPAWN_CONTEXT.Pipe()
        arguments = (child_connection, self._train, torch.get_num_threads(), self._read_threads)
        process = SPAWN_CONTEXT.Process(target=_serve_runs, args=arguments, daemon=True)
        process.start()
        self._processes.append(process)
        child_connection.close()
        with connection:
            while not connection.poll(POLL_SECONDS):
                if self._closing.is_set():
                    process.terminate()
                    return
            connection.recv()
            for run in _take_runs(self._pending):
                try:
                    connection.send(run.name)
                    outcome: RunOutput = connection.recv()
                except (EOFError, OSError):  # the process has died
                    if not self._aborted:
                        self._on_result(run, failure_result(run, TrainingError(KILLED_MESSAGE), virtual=True), None)
                    break
                self._on_result(run, *outcome)
            else:
                connection.send(None)
        process.join()


def _serve_runs(connection: Connection, train: Callable[[str], RunOutput], threads: int, read_threads: int) -> None:
    """Train the runs whose names come, until None does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the process at the other end gets it too, and ends this one
    torch.set_num_threads(threads)
    with suppress(EOFError, BrokenPipeError), limit_threads(read=read_threads):
        connection.send(None)
        while (name := connection.recv()) is not None:
            connection.send(train(name))
