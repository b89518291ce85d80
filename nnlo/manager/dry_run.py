"""The dry run: trains until each worker has made two updates, and reports the ranks, messages and memory of a run."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

from nnlo.algos import Pattern
from nnlo.data.scheduler import UNBOUNDED
from nnlo.manager.session import TrainingResult
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.partition import norm_limit, slice_wire, slices_of
from nnlo.roles.shards.sizing import advise_servers, has_spare_core, least_update_seconds, server_bytes
from nnlo.tensors.flat import Arena, Layout
from nnlo.text.formatting import format_size, pluralize
from nnlo.topology import Role
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.history import History
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.scale import Scale

#: What the report calls ranks: singular and plural.
_ROLE_NAMES = {
    Role.HEAD: ("master", ""),
    Role.AGGREGATOR: ("aggregator", "aggregators"),
    Role.SERVER: ("server", "servers"),
    Role.WORKER: ("worker", "workers"),
    Role.MEMBER: ("team member", "team members"),
}
#: The speeds of links, in Gbit/s, for which the report advises a number of servers.
_LINKS = (1, 10, 100)
_STOP_REASON = "a dry run"
_WorkerStats = Mapping[int, Mapping[str, Any]]
_Line = tuple[str, str]


class DryRun(Callback):
    """Stops training once each worker has made two updates; `worker_stats` are then the workers' counts.

    Only the second is computed beside the optimizer's state, and so takes as much memory as later ones.
    """

    def __init__(self) -> None:
        self.worker_stats: _WorkerStats = {}

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        workers = self.manager.job.topology.leads  # only the set-up knows whether the master is a worker too
        self._stop({worker: self.manager.recorder.worker_totals(worker) for worker in workers}, False)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        """Stop here if there are fewer batches than workers."""
        self._stop({worker: logs["ranks"].get(str(worker), {}) for worker in self.manager.job.topology.leads}, True)

    def _stop(self, worker_stats: _WorkerStats, is_epoch_end: bool) -> None:
        if not self.manager.stop_training and (
            is_epoch_end or all(stats["updates"] + stats["refused"] > 1 for stats in worker_stats.values())
        ):
            self.worker_stats = worker_stats
            self.manager.stop(_STOP_REASON, at_once=True)


def format_report(
    job: JobPlan,
    result: TrainingResult,
    worker_stats: _WorkerStats,
    one_process: bool,
    rank_in_job: Callable[[int], int],
) -> str:
    """The report on a training of this job, one fact per line."""
    history = result.history
    layout = result.layout
    lines = [
        *_rank_lines(job, history, rank_in_job),
        *_data_lines(job, history, result.epoch_batches),
        *_validation_lines(result.job, history),
        *([("reading", result.reading)] if result.reading else []),
        *_micro_batch_lines(result.job),
        ("protocol", str(result.plan)),
        *([("scale", str(Scale(**history["scale"])))] if "scale" in history else []),
        *_exchange_lines(job, layout, worker_stats),
        *_server_lines(job, layout),
        *_advice_lines(job, layout, worker_stats),
        *_memory_lines(job, history, layout, one_process),
    ]
    width = max(len(name) for name, _ in lines)
    ranks = job.topology.describe(job.has_master, all_train=_is_hosted(job, history))
    head = f"{history['model']}: {layout.numel:,} parameters, {ranks}; a dry run, nothing was written"
    return "\n".join([head, *(f"  {name:{width}}  {text}" for name, text in lines)])


def _is_hosted(job: JobPlan, history: History) -> bool:
    """Whether rank 0 only coordinates, and does so in the first worker's process."""
    return "processes" in history and not job.has_server


def _list_peers(job: JobPlan, history: History) -> range:
    """The peers to report on: a mere coordinator in the first worker's process counts as a part of that worker."""
    return range(1 if _is_hosted(job, history) else 0, job.topology.size)


def _rank_lines(job: JobPlan, history: History, rank_in_job: Callable[[int], int]) -> Iterator[_Line]:
    """A line for each group of consecutive ranks that are alike."""
    peak = history["peak_memory_bytes"]
    roles = _ROLE_NAMES if job.has_master else _ROLE_NAMES | {Role.HEAD: ("coordinator", "")}
    descriptions = [
        (roles[node.role], *(history[key][node.rank] for key in ("hosts", "devices", "threads")))
        for node in job.topology.nodes
    ]
    for (names, host, device, threads), group in groupby(_list_peers(job, history), key=descriptions.__getitem__):
        members = list(group)
        several = len(members) > 1
        most = format_size(max(peak[str(rank)] for rank in members))
        text = f"{names[several]} on {host}, {device}, {pluralize(threads, 'thread')}, {most} of memory"
        if several:
            yield f"ranks {rank_in_job(members[0])}-{rank_in_job(members[-1])}", f"{text} each"
        else:
            yield f"rank {rank_in_job(members[0])}", text


def _data_lines(job: JobPlan, history: History, pools: Sequence[int]) -> Iterator[_Line]:
    """The number of samples, and each worker's share of the batches."""
    workers = job.topology.workers
    batch = job.data.batch_size
    if job.data.is_full_batch:
        is_one_batch = list(pools) == [1]
        share = "all in each step" if is_one_batch else f"all in each step, in micro-batches of {batch}"
    elif job.splits_batches:
        share = f"batches of {batch}, each in {pluralize(workers, 'part')}"
    elif UNBOUNDED in pools:
        share = "each worker makes its own batches"
    elif len(pools) > 1:
        share = f"batches of {batch}, each worker its own: {min(pools)} to {max(pools)} an epoch"
    else:
        each = f", some {pools[0] / workers:,.0f} for each worker" if workers > 1 else ""
        share = f"{pools[0]:,} batches of {batch} an epoch{each}"
    yield "data", f"{history['train_samples']:,} samples: {share}"


def _validation_lines(job: JobPlan, history: History) -> Iterator[_Line]:
    if history["val_samples"]:
        is_shared = job.shares_validation and job.algorithm.pattern is Pattern.COLLECTIVE and job.topology.workers > 1
        yield "validation", f"{history['val_samples']:,} samples, on {'all ranks' if is_shared else 'rank 0'}"


def _micro_batch_lines(job: JobPlan) -> Iterator[_Line]:
    """How many samples the model gets at once, and how often."""
    if micro_batching := job.loss.step.micro_batching:
        passes = "two passes for the gathered loss" if job.loss_rule.gathers else "one pass"
        passes = "a further pass for each nnlo.gather()" if job.loss_rule.calls_gather else passes
        fixed = ", the same on any number of ranks" if job.config.ranks.fixed_micro_batches else ""
        yield "micro-batches", f"at most {pluralize(micro_batching.most, 'sample')} at once{fixed}, with {passes}"


def _exchange_lines(job: JobPlan, layout: Layout, worker_stats: _WorkerStats) -> Iterator[_Line]:
    """The size of a message with all weights, and what a worker sends and receives for each update."""
    sums = len(job.sum_names)
    yield "arena", f"{Arena.nbytes(layout, sums):,} bytes: the weights, buffers and sums of a message"
    if job.algorithm.pattern is Pattern.SERVER:
        wire_format = WireFormat.for_messages(job, layout)
        up = wire_format.update_bytes
        down = wire_format.reply_bytes
    else:
        stats = next(iter(worker_stats.values()))
        updates = max(1, stats["updates"] + stats["refused"])
        up = stats["bytes_up"] // updates
        down = stats["bytes_down"] // updates
    every = "epoch" if job.data.is_full_batch else pluralize(job.algorithm.sync_every, "batch")
    yield "exchange", f"a worker sends {up:,} bytes and gets {down:,}, after every {every.removeprefix('1 ')}"


def _server_lines(job: JobPlan, layout: Layout) -> Iterator[_Line]:
    """With several servers, a line for each group of consecutive ones whose slices are alike."""
    if job.topology.servers == 1:
        return
    texts = [
        f"{wire.layout.numel:,} parameters, {format_size(server_bytes(job, wire))} and the optimizer's state; gets up "
        f"to {wire.update_bytes:,} bytes of an update and sends {wire.reply_bytes:,}"
        for wire in (slice_wire(job, layout, part) for part in slices_of(job, layout))
    ]
    for text, group in groupby(range(len(texts)), key=texts.__getitem__):
        first, *others = group
        if others:
            yield f"servers {first}-{others[-1]}", f"each {text}"
        else:
            yield f"server {first}", text


def _advice_lines(job: JobPlan, layout: Layout, worker_stats: _WorkerStats) -> Iterator[_Line]:
    """How many servers would keep up with workers on other hosts, if the job could have several."""
    topology = job.topology
    if job.algorithm.pattern is not Pattern.SERVER or topology.masters > 1 or topology.workers == 1:
        return
    timed = [stats["busy_seconds"] / stats["updates"] for stats in worker_stats.values() if stats.get("updates")]
    if not timed or job.server.slicing_conflict(clips_norm=norm_limit(job) is not None):
        return
    wire = WireFormat.for_messages(job, layout)
    seconds = min(timed)
    servers = [advise_servers(wire, topology.workers, seconds, link * 1e9 / 8) for link in _LINKS]
    need = _describe_need(servers, has_spare_core(layout.numel, topology.workers, seconds))
    advice = f"between hosts, if an update takes {seconds:.2g} s as here: {need}"
    least = least_update_seconds(layout.numel, topology.workers, servers[-1])
    if 0 < seconds < least:
        rarer = math.ceil(job.algorithm.sync_every * least / seconds)
        advice += f"; the servers' cores keep up only from --sync-every {rarer} on"
    yield "advice", advice


def _describe_need(servers: Sequence[int], one_core_suffices: bool) -> str:
    """Say on which links a job needs no second server, and what it needs on the others.

    `servers` has the advised count for each of `_LINKS`. A count of 1 can also mean that no number of cores keeps up.
    """
    needs = dict(zip(_LINKS, servers, strict=True))
    parts = []
    if links := [str(link) for link, count in needs.items() if count == 1]:
        verdict = "one server is enough" if one_core_suffices else "a second server gains little"
        parts.append(f"{verdict} at {', '.join(links)} Gbit/s")
    if several := [f"{count} at {link} Gbit/s" for link, count in needs.items() if count > 1]:
        parts.append(f"give at least --n-servers {', '.join(several)}, preferably a server on each host")
    return "; ".join(parts)


def _memory_lines(job: JobPlan, history: History, layout: Layout, one_process: bool) -> Iterator[_Line]:
    """The memory that the ranks on each host use together; what they share counts for each of them."""
    host_bytes: dict[str, int] = {}
    for rank in _list_peers(job, history):
        host = history["hosts"][rank]
        peak = history["peak_memory_bytes"][str(rank)]
        host_bytes[host] = peak if one_process else host_bytes.get(host, 0) + peak
    hosts = ", ".join(f"{format_size(nbytes)} on {host}" for host, nbytes in host_bytes.items())
    if history["val_samples"] and not one_process:
        hosts += f"; {format_size(Arena.nbytes(layout, 0))} more for each rank if workers share a long validation"
    yield "memory", hosts
