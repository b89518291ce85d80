"""The simulated times and faults of the virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

import numpy as np
from torch import Tensor


@dataclass(frozen=True)
class Host:
    """A simulated machine.

    Attributes:
        ranks: The peer ids of its ranks.
        cores: How many cores they share; may be a fraction.
    """

    ranks: tuple[int, ...]
    cores: float = 1


@dataclass(frozen=True)
class Costs:
    """How long things take: times in seconds, bandwidths in bytes per second.

    Attributes:
        compute: The time per sample on a core of its own; or, for ranks that differ in speed, a function of peer id and
            number of samples that gives the time for all of them.
        jitter: The relative standard deviation of a computation's time.
        offload: The time per sample of background work, such as validation.
        handling: The core time for sending or receiving a message, or a function of peer id and message (uint8).
        touching: The same for each byte of it. Messages leave, and their sender continues, once this time has passed.
        latency: Between hosts.
        bandwidth: Between hosts, where messages queue on the sender's and the receiver's link.
        local_latency: Within a host.
        local_bandwidth: Within a host, where messages do not queue.
        notice: The time until the others notice that a rank has died.
        spread: After the end of a collective, each rank continues with a random delay of up to this time.
    """

    compute: float | Callable[[int, int], float] = 1e-4
    jitter: float = 0.0
    offload: float = 0.0
    handling: float | Callable[[int, Tensor], float] = 0.0
    touching: float = 0.0
    latency: float = 2e-5
    bandwidth: float = 1.25e9
    local_latency: float = 5e-6
    local_bandwidth: float = 1e10
    notice: float = 1.0
    spread: float = 0.0

    def compute_seconds(self, peer: int, samples: int, stream: np.random.Generator) -> float:
        """The core time that `peer` needs for `samples` samples; the jitter is drawn from `stream`."""
        seconds = self.compute(peer, samples) if callable(self.compute) else self.compute * samples
        return max(0.0, seconds * (1.0 + self.jitter * stream.standard_normal())) if self.jitter else seconds

    def handling_seconds(self, peer: int, message: Tensor) -> float:
        """The core time that `peer` needs to send or receive a message."""
        seconds = self.handling(peer, message) if callable(self.handling) else self.handling
        return seconds + self.touching * message.numel()


class FaultKind(Enum):
    """What a `Fault` does.

    Attributes:
        DIE: The rank dies `seconds` after the computation begins. The others notice it `Costs.notice` seconds later.
        RAISE: The computation raises FaultInjected.
        STALL: The computation takes `seconds` longer.
    """

    DIE = "die"
    RAISE = "raise"
    STALL = "stall"


@dataclass(frozen=True)
class Fault:
    """A fault that strikes the rank with peer id `peer` at its computation number `step`, counted from 0.

    The meaning of `seconds` depends on `kind`.
    """

    peer: int
    step: int
    kind: FaultKind
    seconds: float = 0.0


class FaultInjected(RuntimeError):
    """Raised by a computation that is struck by a fault of kind RAISE."""
