"""The bytes that a run has sent, each counted once, so that modes with and without a server can be compared.

A history counts what workers send (`bytes_up`) and what they receive (`bytes_down`). With a server, these are different
messages. Without a server, each byte that a worker receives is one that another worker has sent.
"""

from __future__ import annotations

from dataclasses import replace

from nnlo.algos import MODES
from nnlo.experiments.results import RunResult, epoch_bytes
from nnlo.reporting.traits import has_server


def record_bytes_sent(result: RunResult, with_server: bool) -> RunResult:
    """The result with `bytes_sent` in each of its epochs."""
    epochs = [
        {**entry, "bytes_sent": entry["bytes_up"] + (entry["bytes_down"] if with_server else 0)}
        for entry in result.epochs
    ]
    return replace(result, epochs=epochs)


def bytes_sent(result: RunResult) -> int:
    """The bytes that the workers and servers of the run have sent."""
    if any("bytes_sent" not in entry for entry in result.epochs):
        result = record_bytes_sent(result, _had_server(result))
    return int(sum(entry["bytes_sent"] for entry in result.epochs))


def _had_server(result: RunResult) -> bool:
    """Whether a run whose result does not record `bytes_sent` had a server."""
    if result.options.get("mode", "") in MODES:
        return has_server({"arguments": result.options})
    # Workers receive from each other exactly what they send, whereas a server also sends the initial weights.
    return bool(sum(entry["bytes_up"] - entry["bytes_down"] for entry in result.epochs))


def with_sent_bytes_as_axis(result: RunResult) -> RunResult:
    """The result for a plot: `bytes` in its points counts each byte once."""
    counted = sum(map(epoch_bytes, result.epochs))
    if not counted:
        return result
    share = bytes_sent(result) / counted
    return replace(result, points=[{**point, "bytes": share * point["bytes"]} for point in result.points])
