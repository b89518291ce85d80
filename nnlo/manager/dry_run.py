"""The dry run: trains until each worker has made one update, and reports the ranks, messages and memory of a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

from nnlo.algos import Pattern
from nnlo.data.scheduler import UNBOUNDED
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Arena, Layout
from nnlo.topology import Role
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.formatting import plural, size
from nnlo.training.history import History
from nnlo.training.job import Job

#: What the report calls ranks: singular and plural.
NAMES = {
    Role.HEAD: ("master", ""),
    Role.MASTER: ("master in between", "masters in between"),
    Role.WORKER: ("worker", "workers"),
    Role.MEMBER: ("helper of a worker", "helpers of a worker"),
}
REASON = "a dry run"
Tallies = Mapping[int, Mapping[str, Any]]
Line = tuple[str, str]


class DryRun(Callback):
    """Stops training once each worker has made an update; `tallies` are then the workers' counts."""

    def __init__(self, workers: Sequence[int]) -> None:
        self._workers = workers
        self.tallies: Tallies = {}

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        self._stop({worker: self.manager.recorder.so_far(worker) for worker in self._workers}, False)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        """Stop here if there are fewer batches than workers."""
        self._stop({worker: logs["ranks"].get(str(worker), {}) for worker in self._workers}, True)

    def _stop(self, tallies: Tallies, over: bool) -> None:
        if not self.manager.stop_training and (
            over or all(one["updates"] + one["refused"] for one in tallies.values())
        ):
            self.tallies = tallies
            self.manager.stop(REASON, at_once=True)


def told(
    job: Job,
    plan: ExchangePlan,
    history: History,
    layout: Layout,
    pools: Sequence[int],
    tallies: Tallies,
    one_process: bool,
) -> str:
    """The report on a training of this job, one fact per line.

    pools: the batches of an epoch, as one number for all workers or one for each.
    """
    lines = [*ranks(job, history), *data(job, history, pools), ("protocol", str(plan)), *exchange(job, layout, tallies)]
    lines += memory(history, one_process)
    width = max(len(name) for name, _ in lines)
    head = f"{history['model']}: {layout.numel:,} parameters, {job.topology}; a dry run, nothing was written"
    return "\n".join([head, *(f"  {name:{width}}  {what}" for name, what in lines)])


def ranks(job: Job, history: History) -> Iterator[Line]:
    """A line for each group of consecutive ranks that are alike."""
    peak = history["peak_memory_bytes"]
    alike = [
        (NAMES[node.role], history["hosts"][node.rank], history["devices"][node.rank], history["threads"][node.rank])
        for node in job.topology.nodes
    ]
    for (names, host, device, threads), group in groupby(range(len(alike)), key=alike.__getitem__):
        here = list(group)
        several = len(here) > 1
        most = size(max(peak[str(rank)] for rank in here))
        what = f"{names[several]} on {host}, {device}, {plural(threads, 'thread')}, {most} of memory"
        yield (f"ranks {here[0]}-{here[-1]}" if several else f"rank {here[0]}"), what + " each" * several


def data(job: Job, history: History, pools: Sequence[int]) -> Iterator[Line]:
    """The number of samples, and each worker's share of the batches."""
    workers, batch = job.topology.workers, job.data.batch_size
    if UNBOUNDED in pools:
        share = "each worker makes its own batches"
    elif len(pools) > 1:
        share = f"batches of {batch}, each worker its own: {min(pools)} to {max(pools)} an epoch"
    else:
        each = f", some {pools[0] / workers:,.0f} for each worker" if workers > 1 else ""
        share = f"{pools[0]:,} batches of {batch} an epoch{each}"
    yield "data", f"{history['train_samples']:,} samples: {share}"
    if history["val_samples"]:
        yield "validation", f"{history['val_samples']:,} samples, on rank 0"


def exchange(job: Job, layout: Layout, tallies: Tallies) -> Iterator[Line]:
    """The size of a message with all weights, and what a worker sends and receives for each update."""
    sums = len(job.metric_names)
    yield "arena", f"{Arena.nbytes(layout, sums):,} bytes: the weights, buffers and sums of a message"
    if job.algorithm.pattern is Pattern.SERVER:
        wires = WireFormat.for_messages(job, layout)
        up, down = wires.update_bytes, wires.reply_bytes
    else:
        tally = next(iter(tallies.values()))
        made = max(1, tally["updates"] + tally["refused"])
        up, down = tally["bytes_up"] // made, tally["bytes_down"] // made
    every = plural(job.algorithm.sync_every, "batch")
    yield "exchange", f"a worker sends {up:,} bytes and gets {down:,}, after every {every.removeprefix('1 ')}"


def memory(history: History, one_process: bool) -> Iterator[Line]:
    """The memory that the ranks on each host use together, without validation."""
    taken: dict[str, int] = {}
    for rank, host in enumerate(history["hosts"]):
        own = history["peak_memory_bytes"][str(rank)]
        taken[host] = own if one_process else taken.get(host, 0) + own
    hosts = ", ".join(f"{size(nbytes)} on {host}" for host, nbytes in taken.items())
    yield "memory", f"{hosts}; validation may take more"
