"""Finds workers that have been silent for too long, and decides whether a job goes on without a lost worker."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NoReturn

from nnlo.comm.base import Transport
from nnlo.errors import PeerLost, TrainingError
from nnlo.logs import LOG
from nnlo.training.history import History
from nnlo.training.job import Job

#: A worker that hangs ends itself after --stall-timeout. In case it cannot, rank 0 waits this many times as long.
PATIENCE = 2
#: How often to look for silent workers within that time.
LOOKS = 4


class FailureDetector:
    """Records lost workers in the history, under `lost`; `seconds`: the training clock.

    `next_look`: the time on the transport's clock at which to look for silent workers again.
    """

    def __init__(self, transport: Transport, job: Job, history: History, seconds: Callable[[], float]) -> None:
        self._transport, self._wanted, self._history, self._seconds = transport, job.survival, history, seconds
        self._patience = PATIENCE * job.survival.stall_timeout * job.algorithm.sync_every
        self._silent: dict[int, int] = {}
        self.next_look = self._following()

    def deadline(self) -> float | None:
        """How long to wait for a message that is due now, as a time on the transport's clock; None for no limit."""
        return self._transport.clock() + self._patience if self._patience else None

    def _following(self) -> float:
        return self._transport.clock() + self._patience / LOOKS if self._patience else math.inf

    def heard(self, peer: int) -> None:
        """Note that a worker has sent something."""
        self._silent.pop(peer, None)

    def silent(self, awaited: Iterable[int]) -> list[int]:
        """Take a look at the workers from which a message is due; returns those that have been silent for too long."""
        self._silent = {peer: self._silent.get(peer, 0) + 1 for peer in awaited}
        self.next_look = self._following()
        return [peer for peer, looks in self._silent.items() if looks > LOOKS]

    def give_up(self, peers: Sequence[int]) -> None:
        """Treat these silent ranks as lost. Raises TrainingError if the transport cannot go on without them."""
        if not all(self._transport.outlive(peer) for peer in peers):
            self.end(peers)
        LOG.warning("%s: given up", self._silence(peers))

    def end(self, awaited: Sequence[int]) -> NoReturn:
        """Raise a TrainingError about silent ranks, at once: a rank that hangs cannot take part in an orderly end."""
        raise TrainingError(self._silence(awaited))

    def _silence(self, peers: Sequence[int]) -> str:
        hosts, known = self._history["hosts"], self._transport.rank_in_job
        who = ", ".join(f"rank {known(peer)} on {hosts[peer]}" for peer in peers)
        return f"nothing was heard of {who} for {self._patience:g} s (twice --stall-timeout a batch)"

    def note(self, workers: Sequence[int], lost: PeerLost, left: int, samples: int) -> str | None:
        """Record the loss of `workers` when the master's clock is at `samples`; `left`: how many workers are left.

        Returns the reason why the job has to stop; None if it goes on.
        """
        hosts, known = self._history["hosts"], self._transport.rank_in_job
        when = {"seconds": self._seconds(), "samples": samples}
        self._history["lost"].extend({"rank": worker, "host": hosts[worker], **when} for worker in workers)
        others = [str(known(worker)) for worker in workers if worker != lost.peer]
        behind = f", and with it what trains behind it: {', '.join(others)}" if others else ""
        said = PeerLost(known(lost.peer), lost.reason)
        LOG.warning("%s (on %s)%s; workers left: %d", said, hosts[lost.peer], behind, left)
        if self._wanted.on_worker_loss == "stop":
            return f"{said}, and the job stops for it (--on-worker-loss stop)"
        if 0 < left < self._wanted.min_workers:
            return f"{said}, and {left} left are fewer than --min-workers {self._wanted.min_workers}"
        return None
