"""Checks a job's data without training: each rank reads its share of the files and tries the model on them."""

from __future__ import annotations

import copy
import dataclasses
from functools import partial
from typing import Any

from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Data
from nnlo.data.check import Report, Values, check_file, check_generator
from nnlo.data.schema import Schema
from nnlo.errors import DataError
from nnlo.manager.data_check import DataCheck
from nnlo.manager.data_probe import FileSummary, inspect_files
from nnlo.manager.data_setup import training_intake, validation_intake
from nnlo.topology import Role, Topology
from nnlo.training.job import Job


async def check_job(transport: Transport, job: Job, named: Job) -> list[str]:
    """Check the training and validation data; returns a report of one line per file, or per worker's generator.

    `named` is the job whose lists give the names to print, since those of `job` may name cached copies. Raises
    DataError on every rank if anything is wrong, once rank 0 has printed the report.
    """
    trial = await run_on_all(transport, partial(DataCheck, job))
    parts = [("--train-data", job.data, job.train_files, named.train_files)]
    if job.val_files or job.val_data is not job.data:
        parts.append(("--val-data", job.val_data, job.val_files, named.val_files))
    lines, wrong, total = [], 0, 0
    schema: Schema | None = None
    for flag, given, files, names in parts:
        data = copy.copy(given)
        data.schema = schema if type(data) is type(job.data) else None
        found = await check_part(transport, job.topology, data, files, names, flag, trial)
        schema = data.schema
        samples = sum(one.samples for one in found)
        lines += [f"{'WRONG ' * (samples == 0)}{flag}: {samples} samples", *map(str, found)]
        wrong, total = wrong + (sum(one.wrong for one in found) or samples == 0), total + len(found)
    if transport.rank == 0:
        print("\n".join(lines), flush=True)
    fault = f"--check-data: {wrong} of {total} files or generators are wrong: see the lines that begin with WRONG"
    await raise_on_all(transport, DataError(fault) if wrong else None)
    if not job.data.makes_batches:  # what is refused of the lists as a whole, such as a split that leaves no sample
        intake = await training_intake(transport, job)
        await validation_intake(transport, job, intake.held_out, intake.sample)
    return lines


async def check_part(
    transport: Transport,
    topology: Topology,
    data: Data,
    files: list[str],
    names: list[str],
    flag: str,
    trial: DataCheck,
) -> list[Report]:
    """A report on each file of one list, or on each worker's generator."""
    if data.makes_batches:
        return await check_generators(transport, topology, data, files, trial)
    summaries = await inspect_files(transport, data, files, flag)
    originals = dict(zip(files, names, strict=True))
    own = list(zip(files, summaries, strict=True))[transport.rank :: transport.size]
    mine = await run_on_all(transport, lambda: [_check_file(data, *one, originals, trial) for one in own])
    told = await all_gather_object(transport, [dataclasses.asdict(one) for one in mine])
    return [restored(told[i % transport.size][i // transport.size]) for i in range(len(files))]


def _check_file(data: Data, file: str, summary: FileSummary, originals: dict[str, str], trial: DataCheck) -> Report:
    """The report on a file; `originals` has the listed name for each path, which may be that of a cached copy."""
    name = originals[file]
    if summary.fault:
        fault = summary.fault if file in summary.fault else f"{file}: {summary.fault}"
        for path, original in originals.items():
            fault = fault.replace(path, original)
        return Report(name, summary.samples, fault=fault)
    if not summary.samples:
        return Report(name)
    found = check_file(data, file, name, partial(trial, schema=data.schema), trial.dtype)
    found.misfit = "; ".join(filter(None, [*summary.layout.unwritten, found.misfit]))
    return found


async def check_generators(
    transport: Transport, topology: Topology, data: Data, files: list[str], trial: DataCheck
) -> list[Report]:
    """A report on one epoch of each worker's generator; just the first if workers take turns with the same batches."""
    node = topology.nodes[transport.rank]
    data.worker, data.num_workers = max(0, node.worker - 1), topology.workers
    data.file_names = files[data.worker :: data.num_workers]
    data.reads_files = False
    looks = node.role is Role.WORKER
    mine = await run_on_all(transport, partial(check_generator, data, trial, trial.dtype) if looks else lambda: None)
    alone = mine is not None and not data.reads_files and not data.shards_itself
    all_told = await all_gather_object(transport, [dataclasses.asdict(mine) if mine else None, alone])
    told = [all_told[lead] for lead in topology.leads]
    return [restored(one) for one, _ in (told[:1] if told[0][1] else told)]


def restored(told: dict[str, Any]) -> Report:
    """A report that another rank has sent as a dictionary."""
    return Report(**{**told, "values": [Values(**one) for one in told["values"]]})
