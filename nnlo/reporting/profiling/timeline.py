"""Shows where the time of a job has gone, from the spans of its ranks: as a timeline, and as a summary.

The timeline has Chrome's trace event format, which ui.perfetto.dev and chrome://tracing show.

In the summary, each part is the mean over the workers. A worker cannot tell what it waits for. So the time in which
rank 0 validates, saves or runs callbacks, and the time of a parameter server's steps, count for those parts, as far as
workers have waited.
"""

from __future__ import annotations

import json
import socket
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.comm.base import Transport
from nnlo.comm.trace import BACKGROUND_FIELDS, SPAN_FIELDS, RecordingTrace, Span
from nnlo.storage.io.atomic import atomic_write

Event = dict[str, Any]

_MAIN_ROW = "training"
_COORDINATOR_ROW = "coordinator"

#: A rank's clock, in seconds, before and after a barrier, which is an empty all-gather.
BarrierTimes = tuple[float, float]
BARRIERS = 50
#: The keys of the history's entry, with their names in the log.
PARTS = {
    "setup": "set-up",
    "data": "waiting for data",
    "compute": "forward and backward",
    "communication": "all-reduce and waiting for other ranks",
    "optimizer": "optimizer",
    "validation": "validation",
    "checkpoints": "checkpoints",
    "other": "other",
}
#: The spans of a worker that make up each part.
_WORKER_SPANS = {
    "setup": ("setup",),
    "data": ("batch wait",),
    "compute": ("compute", "device wait"),
    "communication": ("exchange", "collective", "encoding", "send wait", "reply wait", "team wait", "server step"),
    "optimizer": ("optimizer",),
    "validation": ("evaluation",),
    "checkpoints": ("saving",),
}
#: The spans in which rank 0 holds the workers up.
_RANK_ZERO_SPANS = {"validation": "validation wait", "checkpoints": "saving", "other": "callbacks"}
#: From this share of a job's time on, and these seconds, a faster validation is worth advice.
_LONG_VALIDATION = 0.1
_LONG_VALIDATION_SECONDS = 2.0
#: From this share of a job's time on, and these seconds, faster reading is worth advice.
_LONG_READING = 0.2
_LONG_READING_SECONDS = 2.0

SpanSeconds = Mapping[str, float]


@dataclass(frozen=True)
class RankSpans:
    """What one role did, in whole nanoseconds of rank 0's clock; all times may be off by up to `error` seconds.

    `rank` is the launcher's number, which the coordinator and the first worker may share.
    """

    rank: int
    host: str
    spans: list[Span]
    dropped: int
    error: float


async def gather_spans(transport: Transport, trace: RecordingTrace) -> list[RankSpans]:
    """The spans of all ranks on rank 0, an empty list elsewhere; every rank has to call this.

    The clocks are compared here, at the end of the run, since the newest spans are the ones kept if some are dropped.
    """
    meetings: list[BarrierTimes] = []
    for _ in range(BARRIERS):
        before = transport.clock()
        await transport.all_gather_bytes(b"")
        meetings.append((before, transport.clock()))
    spans, dropped = trace.export_spans()
    payload = [transport.rank_in_job(transport.id), socket.gethostname(), dropped, meetings, spans]
    gathered = await transport.all_gather_bytes(zlib.compress(json.dumps(payload, separators=(",", ":")).encode(), 1))
    if transport.rank:
        return []
    ranks = []
    for data in gathered:
        rank, host, dropped, own_meetings, own_spans = json.loads(zlib.decompress(data))
        shift, error = estimate_offset(meetings, own_meetings)
        shifted = [
            (name, round(1e9 * (start + shift)), round(1e9 * (end + shift)), *values)
            for name, start, end, *values in own_spans
        ]
        ranks.append(RankSpans(rank, host, shifted, dropped, error))
    return ranks


def write_timeline(path: Path, ranks: Sequence[RankSpans], has_server: bool = True, has_master: bool = False) -> Path:
    """Write one event per line, with times from 0; returns the path. Raises DataError if the file cannot be written."""
    zero = min((start for rank_spans in ranks for _, start, *_ in rank_spans.spans), default=0)
    processes: dict[int, list[RankSpans]] = {}
    for role in ranks:
        processes.setdefault(role.rank, []).append(role)
    notes = {
        "dropped_spans": {str(rank): sum(role.dropped for role in roles) for rank, roles in processes.items()},
        "clock_error_us": {str(role.rank): round(1e6 * role.error, 3) for role in ranks[1:]},
    }
    with atomic_write(path) as temporary, open(temporary, "w", encoding="utf-8") as file:
        file.write(f'{{"displayTimeUnit": "ms", "otherData": {json.dumps(notes)}, "traceEvents": [')
        separator = "\n"
        for roles in processes.values():
            kind = _name_role(roles, has_server, has_master, is_first=roles[0] is ranks[0])
            for event in _rank_events(roles, min(0, zero), kind):
                file.write(separator + json.dumps(event, separators=(",", ":")))
                separator = ",\n"
        file.write("\n]}\n")
    return path


def _name_role(roles: Sequence[RankSpans], has_server: bool, has_master: bool, is_first: bool) -> str:
    *guests, main = roles
    if has_server:
        return "worker" if any(span[0] == "compute" for span in main.spans) else "master"
    if guests or not is_first:
        return "worker"
    return "master" if has_master else "coordinator"


def _rank_events(roles: Sequence[RankSpans], zero: int, kind: str) -> Iterator[Event]:
    """A rank's events: the rank is a process, and each of its threads a row. `zero` is the nanosecond of time 0.

    A coordinator that takes turns with the rank's worker gets a row of its own.
    """
    *guests, main = roles
    yield _metadata_event("process_name", main.rank, 0, name=f"rank {main.rank} {kind} {main.host}")
    yield _metadata_event("process_sort_index", main.rank, 0, sort_index=main.rank)
    rows = {_MAIN_ROW: 0}
    for role in (main, *guests):
        main_row = _MAIN_ROW if role is main else _COORDINATOR_ROW
        for span in role.spans:
            row = main_row if span[0] in SPAN_FIELDS else span[0]
            yield _span_event(span, main.rank, rows.setdefault(row, len(rows)), zero)
    for row, number in rows.items():
        yield _metadata_event("thread_name", main.rank, number, name=row)


def _metadata_event(kind: str, rank: int, row: int, **values: Any) -> Event:
    return {"ph": "M", "name": kind, "pid": rank, "tid": row, "ts": 0, "args": values}


def _span_event(span: Span, rank: int, row: int, zero: int) -> Event:
    """A span as an event of the kind "complete", in microseconds."""
    name, start, end, *values = span
    if name in SPAN_FIELDS:
        keys, shown = (SPAN_FIELDS[name], values)
    else:
        keys, shown = (BACKGROUND_FIELDS, [value for value in values if value])
    args = {"args": dict(zip(keys, shown, strict=False))} if shown else {}
    timing = {"ts": (start - zero) / 1e3, "dur": (end - start) / 1e3}
    return {"ph": "X", "name": name, "pid": rank, "tid": row, **timing, **args}


def estimate_offset(reference: Sequence[BarrierTimes], other: Sequence[BarrierTimes]) -> tuple[float, float]:
    """The seconds to add to the other clock to get the reference's, and the largest possible error of this offset.

    Nobody leaves a barrier before everyone has entered it, so each barrier bounds the offset on both sides: the other
    rank left after the reference entered, and entered before the reference left. The tightest bounds are taken, and
    clock drift is neglected.
    """
    pairs = list(zip(reference, other, strict=True))
    lower = max(entered - left for (entered, _), (_, left) in pairs)
    upper = min(left - entered for (_, left), (entered, _) in pairs)
    return (lower + upper) / 2, (upper - lower) / 2


def split_time(seconds: float, rank_zero: SpanSeconds, workers: Sequence[SpanSeconds]) -> dict[str, float]:
    """Divide the `seconds` of a job among `PARTS`, given each role's `TimingTrace.seconds`."""
    parts = {
        part: sum(worker.get(name, 0.0) for worker in workers for name in names) / max(1, len(workers))
        for part, names in _WORKER_SPANS.items()
    }
    parts["other"] = max(0.0, seconds - sum(parts.values()))

    # Workers wait for rank 0 outside any span or, with a parameter server, within an exchange.
    held = {part: rank_zero.get(name, 0.0) for part, name in _RANK_ZERO_SPANS.items()}
    wanted = sum(held.values())
    taken = _take(parts, "other", wanted)
    taken += _take(parts, "communication", wanted - taken)
    for part, own in held.items():
        parts[part] += own * taken / wanted if wanted else 0.0

    # In shared memory, workers take the server's steps themselves, one at a time.
    server_steps = rank_zero.get("step", 0.0) + sum(worker.get("server step", 0.0) for worker in workers)
    parts["optimizer"] += _take(parts, "communication", server_steps)
    return parts


def _take(parts: dict[str, float], part: str, most: float) -> float:
    taken = min(parts[part], most)
    parts[part] -= taken
    return taken


def is_validation_long(parts: Mapping[str, float]) -> bool:
    """Whether validation has a large share in a result of `split_time`."""
    return parts["validation"] > max(_LONG_VALIDATION * sum(parts.values()), _LONG_VALIDATION_SECONDS)


def is_reading_long(parts: Mapping[str, float]) -> bool:
    """Whether waiting for data has a large share in a result of `split_time`."""
    return parts["data"] > max(_LONG_READING * sum(parts.values()), _LONG_READING_SECONDS)


def describe_time(parts: Mapping[str, float], has_server: bool, has_checkpoints: bool, is_alone: bool) -> str:
    """The line that a job prints at its end, for a result of `split_time`. `is_alone` if only one rank trains."""
    labels = PARTS | {"communication": "exchange and waiting for other ranks"} if has_server else PARTS
    total = sum(parts.values())
    absent = [] if has_checkpoints else ["checkpoints"]  # that part then has only the time for writing the results
    if is_alone and not has_server:
        absent.append("communication")
    labels = {part: label for part, label in labels.items() if part not in absent}
    parts = {**parts, "other": parts["other"] + sum(parts[part] for part in absent)}
    shares = ", ".join(f"{label} {parts[part] / (total or 1):.0%}" for part, label in labels.items())
    return f"time spent, {total:,.1f} s: {shares}"
