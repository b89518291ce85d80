"""Profiling a run: the timeline of its ranks and the load of its processes."""

from __future__ import annotations

from typing import Any

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.trace import RecordingTrace, max_spans_per_rank
from nnlo.logs import LOG
from nnlo.reporting.profiling.resources import ResourceMonitor
from nnlo.reporting.profiling.timeline import RankSpans, gather_spans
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

    def __enter__(self) -> ProfilingSession:
        if self._options.monitor is not None:
            self._monitor = ResourceMonitor(self._options.monitor)
            self._monitor.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._monitor is not None:
            self._monitor.stop()

    def begin(self, transport: Transport) -> None:
        """Trace this rank from now on, if a timeline is asked for."""
        if self._options.timeline:
            transport.trace = RecordingTrace(transport.clock, max_spans_per_rank(transport.size))

    async def end(self, transport: Transport) -> tuple[dict[str, Any], list[RankSpans]]:
        """The entries for the history and, on rank 0, the spans of all ranks; every rank has to call this."""
        trace = transport.trace
        usage = [str(transport.id), peak_memory(), self._series(transport), trace.is_recording]
        gathered = await all_gather_object(transport, usage)
        entries: dict[str, Any] = {"peak_memory_bytes": {rank: peak for rank, peak, _, _ in gathered}}
        if monitored := {rank: series for rank, _, series, _ in gathered if series}:
            entries["monitor"] = monitored
        if isinstance(trace, RecordingTrace) and all(traced for *_, traced in gathered):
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
