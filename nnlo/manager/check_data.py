"""Checks a job's data without training: each rank reads its share of the files and tries the model on them."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_gather, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.arrays.named_inputs import name_inputs
from nnlo.data.base import Arrays, Data, count_rows
from nnlo.data.buffer import map_arrays
from nnlo.data.check import ArrayStats, CheckReport, check_file, check_generator
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.loader import Batch, as_batch
from nnlo.data.partition import labels_to_classes, parse_classes
from nnlo.data.plan import ProbeBatch
from nnlo.data.schema import FileSummary, Schema
from nnlo.errors import DataError, OptionsError
from nnlo.manager.data_probe import SAMPLE_ROWS, Inspection, inspect_files
from nnlo.manager.data_setup.readers import copy_for_worker
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.manager.setup.own_model import borrow_model
from nnlo.manager.setup.probe import adapt_to_facts, probe_training
from nnlo.manager.weighting import resolve_weights, weighted_loss
from nnlo.model.checks import check_training_fit
from nnlo.model.inspect.state import SavedState
from nnlo.model.replica import place_model
from nnlo.tensors.flat import Layout
from nnlo.tensors.placement import HOST
from nnlo.topology import Role, Topology
from nnlo.training.config.scored_set import VALIDATION_SET
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.data import plan_validation_data


async def check_job_data(transport: Transport, job: JobPlan, original: JobPlan) -> list[str]:
    """Check the training and validation data; returns a report of one line per file, or per worker's generator.

    `original` is the job whose lists give the names to print, since those of `job` may name cached copies. Raises
    DataError on every rank if anything is wrong, once rank 0 has printed the report.
    """
    with ExitStack() as loan:
        module = await borrow_model(transport, job, loan)
        loss = job.loss if adapter_of(module).computes_loss(job) else weighted_loss(job)
        checker = await run_on_all(transport, partial(_ModelFitCheck, job.add(loss=loss), module))
        lines = await _check_lists(transport, job, original, checker)
        if job.config.scored_set is VALIDATION_SET:
            await resolve_weights(transport, job, module)
    return lines


async def _check_lists(transport: Transport, job: JobPlan, original: JobPlan, checker: _ModelFitCheck) -> list[str]:
    has_training = job.config.scored_set is VALIDATION_SET
    lists = [("--train-data", job.data, job.train_files, original.train_files)] if has_training else []
    if job.val_files or job.val_data is not job.data:
        lists.append((job.config.scored_set.flag, job.val_data, job.val_files, original.val_files))
    lines = []
    wrong = 0
    total = 0
    schema: Schema | None = None
    for flag, reader, files, names in lists:
        data = copy.copy(reader)
        data.adopt_schema(schema if type(data) is type(job.data) else None)
        if data.makes_batches or isinstance(data, DatasetData):
            reports = await _check_generators(transport, job.topology, data, files, checker)
        else:
            reports = await _check_files(transport, data, files, names, flag, checker)
        schema = data.schema
        samples = sum(report.samples for report in reports)
        lines += [f"{'WRONG ' * (samples == 0)}{flag}: {samples} samples", *map(str, reports)]
        wrong += sum(report.has_errors for report in reports) or samples == 0
        total += len(reports)
    if transport.rank == 0:
        print("\n".join(lines), flush=True)
    fault = f"--check-data: {wrong} of {total} files or generators are wrong: see the lines that begin with WRONG"
    await raise_on_all(transport, DataError(fault) if wrong else None)
    # What is refused of the lists as a whole, such as a split that leaves no sample.
    if has_training and not job.data.makes_batches:
        train_data = await plan_training_data(transport, job)
        await plan_validation_data(transport, job, train_data.held_out, train_data.sample)
    return lines


async def _check_files(
    transport: Transport, data: Data, files: list[str], names: list[str], flag: str, checker: _ModelFitCheck
) -> list[CheckReport]:
    """A report on each file of one list."""
    summaries = await inspect_files(transport, data, files, flag, Inspection())
    originals = dict(zip(files, names, strict=True))
    own_files = list(zip(files, summaries, strict=True))[transport.rank :: transport.size]
    shares = await run_and_gather(
        transport, lambda: [dataclasses.asdict(_check_file(data, *entry, originals, checker)) for entry in own_files]
    )
    return [_report_from_dict(shares[i % transport.size][i // transport.size]) for i in range(len(files))]


def _check_file(
    data: Data, file: str, summary: FileSummary, originals: dict[str, str], checker: _ModelFitCheck
) -> CheckReport:
    """The report on a file; `originals` has the listed name for each path, which may be that of a cached copy."""
    name = originals[file]
    if summary.fault:
        fault = summary.fault if file in summary.fault else f"{file}: {summary.fault}"
        for path, original in originals.items():
            fault = fault.replace(path, original)
        return CheckReport(name, summary.samples, fault=fault)
    if not summary.samples:
        return CheckReport(name)
    find_misfit = partial(checker, schema=data.schema, names=data.list_feature_members())
    report = check_file(data, file, name, find_misfit, checker.dtype)
    report.misfit = "; ".join(filter(None, [*summary.layout.unwritten, report.misfit]))
    return report


async def _check_generators(
    transport: Transport, topology: Topology, data: Data, files: list[str], checker: _ModelFitCheck
) -> list[CheckReport]:
    """A report on one epoch of each worker's generator; just the first if workers take turns with the same batches."""
    node = topology.nodes[transport.rank]
    data = copy_for_worker(data, max(0, node.worker - 1), topology.workers, files)
    data.reads_files = False
    is_worker = node.role is Role.WORKER
    check = partial(check_generator, data, checker, checker.dtype) if is_worker else lambda: None
    own_report = await run_on_all(transport, check)
    in_turn = own_report is not None and not data.reads_files and not data.shards_itself
    own_fields = dataclasses.asdict(own_report) if own_report else None
    reports, takes_turns = zip(*await all_gather_object(transport, [own_fields, in_turn]), strict=True)
    leads = topology.leads[:1] if takes_turns[topology.leads[0]] else topology.leads
    return [_report_from_dict(reports[lead]) for lead in leads]


def _report_from_dict(fields: dict[str, Any]) -> CheckReport:
    """Rebuild a report that another rank has sent as a dictionary."""
    return CheckReport(**{**fields, "values": [ArrayStats(**values) for values in fields["values"]]})


class _ModelFitCheck:
    """Finds data that do not fit the model of `job`. Raises OptionsError if the model cannot be trained."""

    def __init__(self, job: JobPlan, module: nn.Module) -> None:
        place_model(module, HOST)
        self._given_job = self._job = job
        self._module = module
        self.dtype = Layout.of(module).input_dtype
        classes = job.config.data_loading.classes
        self._classes = None if classes is None else parse_classes(classes)

    def __call__(
        self, x: Arrays, y: Arrays | None, first_row: int, schema: Schema | None = None, names: Sequence[str] = ()
    ) -> str:
        """Return what is wrong with samples for the model, the loss or the metrics; empty if nothing is.

        `first_row` is the row of the first sample in its file, and `names` are those of the arrays in `x`, if these are
        the members of a group. Samples of classes that are not trained on are left out.
        """
        if y is None:
            return self._try_first(ProbeBatch(x, None, schema))
        indices = np.arange(count_rows(y))
        if self._classes is not None:
            flag = f"--classes {self._job.config.data_loading.classes}"
            classes = labels_to_classes(y, "these samples", flag, self._job.data.ignore_label)
            indices = indices[np.isin(classes, self._classes)]
        inputs = name_inputs(x, schema.layout.input_keys if schema else ())
        first_fault = ""
        if first_row == 0 and len(indices):
            first = self._batch(inputs, y, indices[:SAMPLE_ROWS])
            feature_names = names if isinstance(x, list) else ()
            first_fault = self._try_first(ProbeBatch(x, y, schema, first, feature_names))
        find_fault = partial(self._find_fault, inputs, y)
        size = max(SAMPLE_ROWS, self._job.data.batch_size)
        for start in range(0, len(indices), size):
            batch = indices[start : start + size]
            if not find_fault(batch):
                continue
            if first_row == start == 0 and all(map(find_fault, (batch[:SAMPLE_ROWS], batch[-1:], batch[:1]))):
                break  # no fault of single rows: `_try_first` reports it as a training does
            bad = _first_bad(find_fault, batch)
            return f"row {first_row + bad[0]}: {(find_fault(bad) or find_fault(batch)).partition('; ')[0]}"
        return first_fault

    def _try_first(self, sample: ProbeBatch) -> str:
        """Adapt the step to `sample`, and try the model on it as a training does; returns what is wrong."""
        try:
            self._job = adapter_of(self._module).adapt_job(self._given_job, sample)
            with SavedState(self._module) as state:
                facts = probe_training(self._job, state, sample).training
        except OptionsError as error:
            return str(error)
        assert facts is not None
        self._job = adapt_to_facts(self._job, facts)
        return ""

    def _find_fault(self, x: Arrays, y: Arrays, indices: NDArray[np.int64]) -> str:
        batch = self._batch(x, y, indices)
        try:
            check_training_fit(self._module, batch.x, batch.y, self._job.loss, self._job.metrics)
        except OptionsError as error:
            return str(error)
        return ""

    def _batch(self, x: Arrays, y: Arrays, indices: NDArray[np.int64]) -> Batch:
        """A batch of the samples at `indices`. A single one is repeated, since a model may squeeze its axis away."""
        chosen = np.resize(indices, max(SAMPLE_ROWS, len(indices)))
        x, y = (map_arrays(arrays, lambda array: np.asarray(array)[chosen]) for arrays in (x, y))
        with np.errstate(over="ignore"):  # the report names values that are too large
            return as_batch(x, y, self.dtype)


def _first_bad(find_fault: Callable[[NDArray[np.int64]], str], indices: NDArray[np.int64]) -> NDArray[np.int64]:
    """Bisect for the first of `indices` with a fault; it is returned as an array of one."""
    while len(indices) > 1:
        half = indices[: len(indices) // 2]
        indices = half if find_fault(half) else indices[len(half) :]
    return indices
