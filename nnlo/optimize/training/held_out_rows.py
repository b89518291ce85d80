"""Finds out before a search whether its trials would be refused for scoring rows that are trained on.

Other faults of the data are left to the trials, which report them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from nnlo.comm.base import Transport
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager import MPIManager
from nnlo.manager.data_setup import plan_training_data
from nnlo.manager.order.separate_files import list_training_files, refuse_shared_rows
from nnlo.manager.provenance import check_held_out, fingerprint_training_data
from nnlo.resolve.training import ResolvedConfig
from nnlo.training.config.scored_set import ScoredFiles
from nnlo.training.plan.findings import Files
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.stored_split import find_training_split


def check_validation_files(resolve: Callable[[], ResolvedConfig]) -> None:
    """Raises DataError if the validation files of the trial that `resolve` describes have rows of its training."""
    train_files = []
    with suppress(OptionsError, DataError):
        resolved = resolve()
        if resolved.val_list is not None and resolved.training.validate_every != 0:
            train_files = resolved.list_training_files()
    if train_files:
        data, val_data = resolved.make_readers()
        refuse_shared_rows(train_files, data, ScoredFiles(resolved.scored_set, resolved.val_list, val_data))


def check_split_of_weights(build: Callable[[], MPIManager]) -> None:
    """Raises OptionsError if the trial that `build` makes holds out rows that its initial weights were trained on."""
    check = None
    with suppress_unless_io_error("--train-data"):
        manager = build()
        manager.close()
        with manager.after_trial, manager.job.release_on_exit():
            check = VirtualWorld(1).run(partial(_prepare_check, manager=manager))
    if check:
        with manager.job.release_on_exit():
            check()


async def _prepare_check(transport: Transport, manager: MPIManager) -> Callable[[], object] | None:
    """Split the data as the training would. Returns what compares the split with that of the weights, if any."""
    job = JobPlan.of(manager.job)
    job = job.add(earlier_split=await find_training_split(transport, job))
    if not job.earlier_split:
        return None
    train_list = manager.train_list
    files = [] if train_list is None else list_training_files(train_list, job.data, manager.job.scored_files)
    job = job.add(files=Files(files))
    plan = await plan_training_data(transport, job)
    return partial(check_held_out, job, plan, fingerprint_training_data(transport, job, plan))
