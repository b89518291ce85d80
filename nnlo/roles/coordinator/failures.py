"""Finds workers that have been silent for too long, and decides whether a job goes on without a lost worker."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from nnlo.comm.base import Transport
from nnlo.errors import PeerLost, Stalled, TrainingError
from nnlo.logs import EACH_TIME, LOG
from nnlo.runtime.watchdog import add_stall_advice
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.history import History

#: A worker that hangs ends itself after --stall-timeout. In case it cannot, rank 0 waits this many times as long.
_TIMEOUT_FACTOR = 2
#: How often to check for silent workers within that time.
_CHECKS_PER_TIMEOUT = 4


@dataclass(eq=False)
class FailureDetector:
    """Times out silent workers, and records lost ones in the history.

    Args:
        sync_every: The number of batches between two messages of a worker.
        seconds: Gives the training time.

    Attributes:
        next_check: The time on the transport's clock at which to call `find_silent` again.
    """

    transport: Transport
    options: FaultToleranceArguments
    sync_every: int
    history: History
    seconds: Callable[[], float]

    def __post_init__(self) -> None:
        self._timeout = _TIMEOUT_FACTOR * self.options.stall_timeout * self.sync_every
        self._silent_checks: dict[int, int] = {}
        self._schedule_check()

    def _schedule_check(self) -> None:
        self.next_check = self.transport.clock() + (self._timeout or math.inf) / _CHECKS_PER_TIMEOUT

    def deadline(self) -> float | None:
        """Until when to wait for a message that is due now, on the transport's clock; None for no limit."""
        return self.transport.clock() + self._timeout if self._timeout else None

    def on_message(self, peer: int) -> None:
        self._silent_checks.pop(peer, None)

    def find_silent(self, awaited: Iterable[int]) -> list[int]:
        """Check the workers from which a message is due; returns those that have been silent for too long."""
        self._silent_checks = {peer: self._silent_checks.get(peer, 0) + 1 for peer in awaited}
        self._schedule_check()
        return [peer for peer, checks in self._silent_checks.items() if checks > _CHECKS_PER_TIMEOUT]

    def evict(self, peers: Sequence[int]) -> None:
        """Treat these silent ranks as lost. Raises TrainingError if the transport cannot go on without them."""
        if not all(self.transport.evict(peer) for peer in peers):
            raise self.timeout_error(peers)
        LOG.warning("%s: given up", self.timeout_error(peers), extra=EACH_TIME)

    def timeout_error(self, peers: Sequence[int]) -> TrainingError:
        """Build the error for silent ranks. Raise it at once: a rank that hangs cannot take part in an orderly end."""
        hosts = self.history["hosts"]
        ranks = ", ".join(f"rank {self.transport.rank_in_job(peer)} on {hosts[peer]}" for peer in peers)
        text = f"nothing was heard of {ranks} for {self._timeout:g} s (twice --stall-timeout a batch)"
        return Stalled(add_stall_advice(text))

    def record_lost(self, workers: Sequence[int], lost: PeerLost, remaining: int, samples_done: int) -> str | None:
        """Record that workers are lost.

        Args:
            workers: The lost worker, or all workers of a lost aggregator.
            lost: The error that names the lost rank.
            remaining: The number of workers that are left.
            samples_done: How far the run has come.

        Returns:
            The reason why the job has to stop; None if it goes on.
        """
        hosts = self.history["hosts"]
        rank_in_job = self.transport.rank_in_job
        when = {"seconds": self.seconds(), "samples": samples_done}
        self.history["lost"].extend({"rank": worker, "host": hosts[worker], **when} for worker in workers)
        others = [str(rank_in_job(worker)) for worker in workers if worker != lost.peer]
        behind = f", and with it what trains behind it: {', '.join(others)}" if others else ""
        error = lost.renumber(rank_in_job)
        LOG.warning("%s (on %s)%s; workers left: %d", error, hosts[lost.peer], behind, remaining, extra=EACH_TIME)
        if self.options.on_worker_loss == "stop":
            return f"{error}, and the job stops for it (--on-worker-loss stop)"
        if 0 < remaining < self.options.min_workers:
            return f"{error}, and {remaining} left are fewer than --min-workers {self.options.min_workers}"
        return None
