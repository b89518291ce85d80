"""The files of `--test-data`: checked before a training or a search, and scored after it.

Both are done in a manager of their own, which shares no state with the training. Rank 0 needs no other rank for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from torch import nn

from nnlo.comm.agreement import all_gather_sync, broadcast_result, try_call
from nnlo.comm.base import Transport
from nnlo.comm.shutdown import ULFM_VARIABLE
from nnlo.comm.virtual.local import LocalWorld
from nnlo.data import Data, H5Data
from nnlo.data.lists import resolve_files
from nnlo.errors import DataError, NnloError, OptionsError, describe_error
from nnlo.logs import LOG, announce
from nnlo.manager import MPIManager
from nnlo.manager.order.separate_files import refuse_shared_rows
from nnlo.manager.result import TrainedModel
from nnlo.manager.setup.held_generators import HeldStates, find_generators
from nnlo.manager.setup.own_model import build_model
from nnlo.options import flag_of
from nnlo.resolve.data_lists import find_test_names, find_val_names
from nnlo.resolve.option_set import OptionSet, Values
from nnlo.resolve.readers import find_shared_datasets, name_files
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.runtime.rng import RngState
from nnlo.training.config.core import SPLIT_MODE, DataArguments, ModelArguments, option_names
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.scored_set import TEST_SET
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.signals import SignalCatcher
from nnlo.validation.data import plan_validation_data

T = TypeVar("T")

#: The options of a training that also say how to evaluate.
_EVALUATION_OPTIONS = {
    *(name for section in (ModelArguments, DataArguments, DataLoadingArguments) for name in option_names(section)),
    *("seed", "micro_batch", "device", "deterministic", "amp", "evaluate", "weights", "restore", "checkpoint"),
    *("share_validation", "stall_timeout"),
} - {"train_split", "data_split", "shuffle", "shuffle_buffer", "shuffle_shards", "drop_last", "cycle_data"}


@dataclass(frozen=True)
class HeldOutFiles:
    """The test data of a command, with the `options`, the model, the data and the `workers` of its training."""

    option_set: OptionSet
    options: Values
    resolved: ResolvedConfig
    workers: int = 1

    def _build_manager(self, comm: Any, resolved: ResolvedConfig | None = None, **further: Any) -> MPIManager:
        """A manager that scores the test files, by the names in `resolved`; by default, by their own."""
        resolved = resolved or self.resolved.with_test_names(self.options)
        options = {name: value for name, value in self.options.items() if name in _EVALUATION_OPTIONS} | further
        val_reader = None if resolved.val_list is None else resolved.val_set
        reader = resolved.train_set if val_reader is None and resolved.has_training_files else val_reader
        files = self.options["test_data"] if reader is None else name_files(reader, self.options["test_data"])
        resolved = replace(resolved.with_options(self.option_set, options), val_list=files, val_set=val_reader)
        return build_manager(self.option_set, options, comm, resolved, verbose=False, split_batches=False)

    def _build_job(self, resolved: ResolvedConfig | None = None) -> JobPlan:
        manager = self._build_manager(None, resolved)
        manager.close()
        return JobPlan.of(manager.job).add(train_files=[], val_files=resolve_files(manager.val_list, TEST_SET.flag))

    def check(self) -> None:
        """Refuse rows that are trained on, and inspect the files unless nothing precedes the test.

        Raises:
            NnloError: If a file cannot be read, or its samples are unlike those of the other files.
        """
        resolved = self.resolved
        val_names = find_val_names(resolved.layers)
        train_files = []
        with RngState():
            with suppress(DataError):  # which the training reports
                train_files = resolved.list_training_files()
            # An evaluation may score the model's own training files on purpose.
            if train_files and (self.options.get("evaluate") is None or self.options.get("train_data")):
                data, val_data = resolved.make_readers()
                refuse_shared_rows(train_files, data, resolved.find_test_files(data, val_data))
            job = self._build_job()
            as_validation = self._build_job(replace(resolved, val_names=val_names, scored_set=TEST_SET))
            if resolved.scored_set is TEST_SET:
                val_files = train_files if val_names else []
            else:
                val_files = []
                with suppress(DataError):  # which the training reports
                    val_files = resolve_files(resolved.val_list, "--train-data")
                _inspect_files(job, as_validation.add(val_files=[*val_files, *train_files][:1]))
        named = find_test_names(self.options)
        if not isinstance(job.val_data, H5Data):
            for name in named:
                LOG.warning("%s has no effect, since no HDF5 file is read to test: drop it", flag_of(f"test_{name}"))
        overlap = _check_overlap(job, "validation", as_validation.val_data, val_files, named)
        if not overlap and isinstance(job.data, H5Data):
            overlap = _check_overlap(job, "training", job.data, train_files, named)
        if overlap:
            LOG.warning("%s %s", TEST_SET.flag, overlap)

    def check_data(self, comm: Any) -> None:
        """Read all files, as `MPIManager.check_data` does; all ranks of `comm` call this."""
        self._build_manager(comm).check_data()

    def score(self, comm: Any) -> dict[str, float] | None:
        """Return {"loss": ..., "acc": ...} for the weights of --evaluate, on rank 0. All ranks of `comm` call this."""
        return _evaluate(self._build_manager(comm))

    def score_trained(self, training: MPIManager, trained: TrainedModel, comm: Any) -> dict[str, float] | None:
        """Like `score`, for the final weights of a training.

        Raises:
            Preempted: On a signal, if the job has a checkpoint folder. Without one, no later job could add the score to
                the history, so the test goes on.
        """
        signals = training.signals if training.job.config.checkpoints.checkpoint else SignalCatcher()
        model = trained.module if training.model is None else training.model
        obstacle = "a callback may have set something that other ranks lack" if trained.is_set_by_callbacks else ""
        test_files = replace(self, workers=training.job.topology.workers)
        kept_batch = (training.history or {}).get("kept_val_batch")
        build = partial(test_files.build_scoring, model, signals, kept_batch=kept_batch)
        return score_in_job(comm, build, JobPlan.of(training.job).shares_validation, obstacle)

    def is_shared(self) -> bool:
        """Whether a training with these options shares its validation."""
        return bool(self.options.get("share_validation"))

    def build_scoring(
        self, weights: nn.Module | Path | None, signals: SignalCatcher, comm: Any, kept_batch: int | None = None
    ) -> MPIManager:
        """A manager that scores a model or a file of weights. Other ranks than 0 may give None, and get its weights.

        `kept_batch` is the size on which the validations have fallen back, if they have.
        """
        further: dict[str, Any] = {"evaluate": weights} if isinstance(weights, Path) else {}
        if comm is not None:
            further |= {name: self.options[name] for name in ("wait", "transport", "max_gpus") if name in self.options}
            further["share_validation"] = True
        manager = self._build_manager(comm, None, **further)
        manager.close()  # it stays unused if another rank cannot build its own
        manager.signals = SignalCatcher(signals)
        if self.options.get("split_batches", self.resolved.algo().mode == SPLIT_MODE):
            rank_batch = JobPlan.of(manager.job).find_rank_batch(self.workers)
            manager.job = replace(manager.job, tested_rank_batch=rank_batch, kept_val_batch=kept_batch)
        if not isinstance(weights, Path):
            manager.model = build_model(JobPlan.of(manager.job)) if weights is None else weights
        return manager


def may_lose_ranks() -> bool:
    """Whether the job outlives a rank, so that no call after its training may need all ranks."""
    return os.environ.get(ULFM_VARIABLE) == "1"


def run_alone(comm: Any, work: Callable[[], T]) -> T | None:
    """Run `work` on rank 0, and return its result (plain JSON) there. All ranks of the job call this.

    Unless they may be lost, the others wait and raise the same error: a signal would kill a rank that has left.
    """
    if comm.size == 1 or may_lose_ranks():
        return None if comm.rank else work()
    result = broadcast_result(work)
    return None if comm.rank else result


def score_in_job(
    comm: Any, build: Callable[[Any], MPIManager], is_shared: bool, obstacle: str = ""
) -> dict[str, float] | None:
    """Score the test data after a training or a search; returns the scores on rank 0. All ranks of the job call this.

    Args:
        build: Builds the manager for `comm`, or for None if rank 0 scores alone.
        is_shared: Whether all ranks are to take part, if they can.
        obstacle: Why they cannot, if this rank knows a reason.
    """
    if is_shared and comm.size > 1:
        if may_lose_ranks():
            obstacle = "the job is to survive the loss of a worker (--with-ft ulfm)"
        else:
            managers, fault = try_call(partial(build, comm))
            own = f"rank {comm.rank} cannot take part ({describe_error(fault)})" if fault else obstacle
            obstacle = next(filter(None, all_gather_sync(own)), "")
        if not obstacle:
            try:
                return _evaluate(managers[0])
            except OptionsError as error:  # such as parameters that only rank 0's model has
                obstacle = f"the shared pass has failed ({error})"
        if comm.rank == 0:
            announce(f"rank 0 scores {TEST_SET.flag} alone, since {obstacle}", verbose=True)
    return run_alone(comm, lambda: _evaluate(build(None)))


def _evaluate(manager: MPIManager) -> dict[str, float] | None:
    means = manager.evaluate()
    return None if means is None else {name.removeprefix("val_"): value for name, value in means.items()}


def _inspect_files(job: JobPlan, known: JobPlan) -> None:
    """Inspect the files of the test, and compare them with the one that `known` scores. Raises NnloError."""

    async def inspect(transport: Transport) -> None:
        reference = None
        with suppress(NnloError):  # which the training reports
            reference = await plan_validation_data(transport, known, None)
        await plan_validation_data(transport, compared, None, reference.sample if reference else None)

    reader = job.val_data
    if isinstance(reader, H5Data) and isinstance(known.val_data, H5Data):  # which datasets correspond to each other
        reader = known.val_data.with_own_names(reader.list_hdf5_options(), TEST_SET.prefix)
    compared = JobPlan.of(replace(job.request, data=known.val_data, val_data=reader))
    compared = compared.add(train_files=[], val_files=job.val_files)
    with compared.request.release_on_exit(), HeldStates(find_generators({"data": reader}).values()):
        LocalWorld(2).run(inspect)


def _check_overlap(job: JobPlan, kind: str, reader: Data, files: list[str], named: Collection[str]) -> str:
    """What the test has in common with the set of this `kind`, which `reader` reads from `files`; else "".

    Raises:
        OptionsError: If the test pairs its own features with labels or weights of that set, which are not `named`.
    """
    paths = set(map(os.path.realpath, files))
    common = next((file for file in job.val_files if os.path.realpath(file) in paths), None)
    if common is None:
        return ""
    if not (isinstance(reader, H5Data) and isinstance(job.val_data, H5Data)):
        return f"has {common}, which is also among the {kind} files: name unseen data"
    shared = find_shared_datasets(reader, job.val_data, [common])
    if not shared:
        return ""
    if "features_name" in shared:
        flags = " and ".join(flag_of(f"test_{name}") for name in shared)
        return f"scores the {kind} rows of {common}: name other files, or the datasets of the test set by {flags}"
    unnamed = [name for name in shared if name not in named]
    if not unnamed:
        return ""
    what = unnamed[0].removesuffix("_name").replace("_", " ")
    fault = f"reads the {what} of the {kind} rows of {common}: name its own by {flag_of(f'test_{unnamed[0]}')}"
    if reader.reads_stored_rows:  # a subclass may find the samples in its own way
        raise OptionsError(f"{TEST_SET.flag} {fault}, even if they are the same")
    return fault
