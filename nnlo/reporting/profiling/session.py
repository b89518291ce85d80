"""Profiling a run: where its time goes, the timeline of its ranks and the load of its processes."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.trace import Mark, RecordingTrace, TimingTrace, max_spans_per_rank
from nnlo.logs import LOG
from nnlo.reporting.profiling.resources import ResourceMonitor
from nnlo.reporting.profiling.timeline import RankSpans, gather_spans, split_time
from nnlo.training.config.monitoring import MonitoringArguments
from nnlo.training.history import peak_memory


class ProfilingSession:
    """A context that records the timeline and the load, as far as `options` ask for them.

    With `one_process`, all ranks run in this process, so only rank 0 reports its load.
    """

    def __init__(self, options: MonitoringArguments, one_process: bool) -> None:
        self._options = options
        self._one_process = one_process
        self._monitor: ResourceMonitor | None = None
        self._starts: dict[int, Mark] = {}  # by peer id, since several ranks may share this process

    def __enter__(self) -> ProfilingSession:
        if self._options.monitor is not None:
            self._monitor = ResourceMonitor(self._options.monitor)
            self._monitor.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._monitor is not None:
            self._monitor.stop()

    def begin(self, transport: Transport) -> None:
        """Time this rank's spans from now on, and keep them if a timeline is asked for."""
        clock = partial(type(transport).clock, weakref.proxy(transport))  # a cycle would hold its shared memory
        if self._options.timeline:
            transport.trace = RecordingTrace(clock, max_spans_per_rank(transport.size))
        else:
            transport.trace = TimingTrace(clock)
        self._starts[transport.id] = transport.trace.now()

    def end_setup(self, transport: Transport) -> None:
        """Count all that this rank has done since `begin` as its set-up."""
        transport.trace.add("setup", self._starts[transport.id])

    async def end(self, transport: Transport, is_worker: bool = False) -> tuple[dict[str, Any], list[RankSpans]]:
        """The entries for the history and, on rank 0, the spans of all ranks; every rank has to call this."""
        trace = transport.trace
        assert isinstance(trace, TimingTrace)
        seconds = transport.clock() - self._starts[transport.id][0]
        own = {
            "id": str(transport.id),
            "peak": peak_memory(),
            "series": self._series(transport),
            "is_recording": trace.is_recording,
            "seconds": trace.seconds if is_worker else None,
        }
        gathered = await all_gather_object(transport, own)
        entries: dict[str, Any] = {"peak_memory_bytes": {rank["id"]: rank["peak"] for rank in gathered}}
        if transport.rank == 0:
            workers = [rank["seconds"] for rank in gathered if rank["seconds"] is not None]
            entries["time_spent"] = split_time(seconds, trace.seconds, workers)
        if monitored := {rank["id"]: rank["series"] for rank in gathered if rank["series"]}:
            entries["monitor"] = monitored
        if isinstance(trace, RecordingTrace) and all(rank["is_recording"] for rank in gathered):
            return entries, _log_dropped_spans(await gather_spans(transport, trace))
        if trace.is_recording:
            LOG.warning("no timeline: it was asked for on some ranks alone: --timeline goes to all of them")
        return entries, []

    def _series(self, transport: Transport) -> dict[str, list[float]] | None:
        if self._monitor is None or (self._one_process and transport.rank):
            return None
        return self._monitor.series()


def _log_dropped_spans(ranks: list[RankSpans]) -> list[RankSpans]:
    """Log how many spans were dropped, if any, and return `ranks`."""
    dropped = sum(rank.dropped for rank in ranks)
    if dropped:
        kept = max(len(rank.spans) for rank in ranks)
        LOG.info("the timeline holds the newest %s spans of each rank: %s older spans were dropped", kept, dropped)
    return ranks
