"""Where the time of a job has gone, from the spans of its ranks.

Each part is the mean over the workers. A worker cannot tell what it waits for. So the time in which rank 0 validates,
saves or runs callbacks, and that of a parameter server's steps, counts for those parts, as far as workers have waited.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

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
