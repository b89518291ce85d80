"""What rank 0 decides during training and all other ranks follow: the optimizer's settings, what is frozen, attributes.

Rank 0 flags a reply with `Flag.CONTROL` if its receiver lacks the current `Control`, and sends that on a channel of its
own. A run in which nothing changes sends none, and opens no such channel. Of the attributes, a message has only what
differs from the message before.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import State
from nnlo.comm import tags
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.optim import FlatOptimizer
from nnlo.roles.growing import count_kept
from nnlo.storage.blob_channel import BlobChannel
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.kind import Groups
from nnlo.training.plan.job_plan import JobPlan

#: A message of up to so many bytes takes one broadcast, as do the settings of a few parameter groups.
_FIRST_BYTES = 2048


@dataclass(frozen=True)
class Control:
    """The changes that schedulers and callbacks have made to a training; by default, there are none.

    Attributes:
        number: Counts the changes.
        groups: The settings of each parameter group that have changed, with "lr"; empty if none has.
        lr_ratio: The largest learning rate in `groups`, divided by the largest initial one.
        frozen: The ranges [start, stop) of the weights that are not trained.
        schedule_factor: The schedule's factor for the next step, if only rank 0 can compute it.
        is_stepwise: Whether each step has to wait until rank 0 has seen the one before.
        changes_each_step: Whether the workers ask for a new `Control` after each round; see `StepSettings`.
        attributes: The plain values that callbacks have set in the user's objects; see `nnlo.roles.attributes`.
    """

    number: int = 0
    groups: Sequence[Mapping[str, Any]] = ()
    lr_ratio: float = 1.0
    frozen: Sequence[Sequence[int]] = ()
    schedule_factor: float | None = None
    is_stepwise: bool = False
    changes_each_step: bool = False
    attributes: Mapping[str, str] = field(default_factory=dict)

    def factor_at(self, job: JobPlan, lr_samples: int, epoch_samples: int) -> float:
        """The schedule's factor after `lr_samples` samples. `Algorithm.scale` gets it times `lr_ratio`."""
        if self.schedule_factor is None:
            return job.schedule_factor(lr_samples, epoch_samples)
        return self.schedule_factor

    def with_loop_settings(self, job: JobPlan, groups: Groups) -> Control:
        """A copy of this control with the optimizer's settings from a custom loop."""
        initial = job.kind.largest_rate
        ratio = float(max(group["lr"] for group in groups)) / initial if initial > 0 else 1.0
        return replace(self, groups=groups, lr_ratio=ratio)

    def configure(self, state: State) -> None:
        """Set up the torch optimizer in an algorithm's state, if there is one."""
        optimizer = state.get("optimizer")
        if not isinstance(optimizer, FlatOptimizer):
            return
        optimizer.frozen = self.frozen
        if self.groups:
            ratio = self.lr_ratio or 1.0
            optimizer.set_group_settings([{**group, "lr": group["lr"] / ratio} for group in self.groups])

    @contextmanager
    def keep_frozen(self, weights: Tensor) -> Iterator[None]:
        """Undo what the body does to the frozen parts of `weights`, shape (n,), as by averaging or outer momentum."""
        before = [weights[start:stop].clone() for start, stop in self.frozen]
        yield
        for (start, stop), values in zip(self.frozen, before, strict=True):
            weights[start:stop] = values

    def encode(self, previous: Control) -> bytes:
        """Serialise this control for a rank that has `previous`."""
        edits = {}
        for path, text in self.attributes.items():
            old = previous.attributes.get(path, "")
            if text != old:
                kept = count_kept(old, text)
                edits[path] = (kept, text[kept:])
        return json.dumps(vars(self) | {"attributes": edits}).encode()

    @classmethod
    def decode(cls, message: bytes, previous: Control) -> Control:
        """The inverse of `encode`."""
        fields = json.loads(message)
        attributes = dict(previous.attributes)
        for path, (kept, rest) in fields.pop("attributes").items():
            attributes[path] = attributes.get(path, "")[:kept] + rest
        return cls(**fields, attributes=attributes)


_NO_CHANGES = Control()


class ControlSender:
    """Sends each worker the `Control` that it lacks. The worker receives it before it asks for its next reply."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._channels: dict[int, BlobChannel] = {}
        self._sent: dict[int, Control] = {}

    def send(self, peer: int, control: Control) -> int:
        """Send `control` unless the worker has it; returns the flag for the reply that has to follow."""
        previous = self._sent.get(peer, _NO_CHANGES)
        if previous == control:
            return Flag.NONE
        if peer not in self._channels:
            self._channels[peer] = BlobChannel(self._transport, peer, tag=tags.CONTROL)
        self._channels[peer].post(control.encode(previous))
        self._sent[peer] = control
        return Flag.CONTROL


class ControlReceiver:
    """Receives a `Control` on a worker, from rank 0 or from the first worker."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._received = _NO_CHANGES
        self._group: CollectiveTransport | None = None
        self._common = _NO_CHANGES  # the result of the last broadcast in that group

    @cached_property
    def _channel(self) -> BlobChannel:
        return BlobChannel(self._transport, self._transport.peers[tags.MASTER], tag=tags.CONTROL)

    async def receive(self) -> Control:
        """Receive the `Control` that a reply has announced. Raises PeerLost."""
        self._received = Control.decode(await self._channel.receive_all(), self._received)
        return self._received

    async def broadcast(self, workers: CollectiveTransport, control: Control) -> Control:
        """Send the `control` of the first of `workers` to all of them, and return it. Raises PeerLost."""
        if workers is not self._group:  # the last broadcast of the old group may have reached only some
            self._group = workers
            self._common = _NO_CHANGES
        message = control.encode(self._common) if workers.rank == 0 else b""
        first = bytearray(HEADER_BYTES) + message[:_FIRST_BYTES].ljust(_FIRST_BYTES)
        Header(Kind.BLOB, count=len(message)).write(memoryview(first))
        await workers.wait([workers.broadcast(torch.frombuffer(first, dtype=torch.uint8), 0)])
        length = Header.read(memoryview(first)).count
        if rest := bytearray(message[_FIRST_BYTES:].ljust(length - _FIRST_BYTES)):
            await workers.wait([workers.broadcast(torch.frombuffer(rest, dtype=torch.uint8), 0)])
        self._common = Control.decode(bytes(first[HEADER_BYTES:] + rest)[:length], self._common)
        return self._common
