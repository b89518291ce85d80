"""Implements `log_every` for a custom loop, whose learning rate and logged values rank 0 does not know.

Both travel in the sums of each update, after the loss and its weight: the rate, then a total and a weight for each
name. A worker gives a name the next free place when it is first logged, and sends rank 0 its list of names.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import add
from typing import Any

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.logs import warn_once
from nnlo.loop.logs import LOOP_SUMS, Means, merge_logs
from nnlo.roles.coordinator.accounting import StepLog
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import HEADER_BYTES

#: The number of `Run.log` names for which an update's sums have room.
MAX_STEP_NAMES = 16
STEP_LOG_SUMS = 1 + 2 * MAX_STEP_NAMES
_RATE = len(LOOP_SUMS)
_PLACES = slice(_RATE + 1, _RATE + STEP_LOG_SUMS)
_NAMES_BYTES = 8192


class StepLogWriter:
    """On a worker, writes the learning rate and the logged values into `sums`, which travel with each update."""

    def __init__(self, transport: Transport, sums: Tensor) -> None:
        self._transport = transport
        self._sums: Any = sums.numpy() if sums.is_cpu else sums
        self._channel = transport.channel(transport.peers[tags.MASTER], tags.LOGGED_NAMES, _NAMES_BYTES)
        self._places: dict[str, int] = {}
        self._seen: set[str] = set()

    def write(self, rate: float, logs: Means) -> None:
        """Write the learning rate and `logs` into the current update's sums, and clear `logs`."""
        self._sums[_RATE : _RATE + 1] = rate  # a single element would be uploaded, with a wait for the GPU
        if not logs.keys() <= self._seen:
            self._add_names([name for name in logs if name not in self._seen])
        for name, (total, weight) in logs.items():
            if place := self._places.get(name):
                self._sums[place] += total
                self._sums[place + 1] += weight
        logs.clear()

    def _add_names(self, names: Sequence[str]) -> None:
        self._seen.update(names)
        for name in names:
            if len(self._places) < MAX_STEP_NAMES and len(_encode([*self._places, name])) <= _NAMES_BYTES:
                self._places[name] = _PLACES.start + 2 * len(self._places)
            else:
                warn_once(f"log_every has room for {MAX_STEP_NAMES} names of run.log(): others are recorded by epoch")
        message = _encode(list(self._places))
        memory = self._transport.alloc(len(message))
        memory.copy_(torch.frombuffer(message, dtype=torch.uint8))
        self._channel.send(Header(Kind.REPORT, nbytes=len(message)), memory)


def _encode(names: list[str]) -> bytearray:
    """Return a message with `names` as JSON, after empty bytes for its header."""
    return bytearray(HEADER_BYTES) + json.dumps(names).encode()


class LoopStepLog(StepLog):
    """On rank 0, decodes the workers' logged values for `log_every`.

    `workers` are their peer ids in `transport`, and `locate` converts a count of samples to epochs.
    """

    def __init__(
        self, transport: Transport, workers: Sequence[int], locate: Callable[[int], float], *arguments: Any
    ) -> None:
        super().__init__(*arguments)
        self._channels = {peer: transport.channel(peer, tags.LOGGED_NAMES, _NAMES_BYTES) for peer in workers}
        for channel in self._channels.values():
            channel.post_recv()
        self._transport = transport
        self._names: defaultdict[int, list[str]] = defaultdict(list)
        self._totals: dict[int, Sequence[float]] = {}
        self._restored_logs: list[dict[str, list[float]]] = []
        self._rate = 0.0
        self._locate = locate

    def record_update(self, worker: int, samples: int, sums: Sequence[float]) -> None:
        super().record_update(worker, samples, sums)
        self._rate = sums[_RATE]
        totals = self._totals.get(worker)
        self._totals[worker] = sums[_PLACES] if totals is None else list(map(add, totals, sums[_PLACES]))

    def _take_values(self) -> dict[str, float]:
        values = super()._take_values() | {"lr": self._rate} | merge_logs(self._list_logs())
        values["epoch"] = self._locate(self._progress.samples_done)
        self._totals = {}
        self._restored_logs = []
        return values

    def _list_logs(self) -> list[dict[str, list[float]]]:
        """Return, for each worker, the weighted sum and the weight of each name logged since the last entry."""
        logs = list(self._restored_logs)
        for worker, totals in sorted(self._totals.items()):
            if any(totals[2 * len(self._names[worker]) :]):
                self._receive_names(worker)
            named = zip(self._names[worker], totals[::2], totals[1::2], strict=False)
            logs.append({name: [total, weight] for name, total, weight in named if weight})
        return logs

    def _receive_names(self, worker: int) -> None:
        """Receive a worker's latest list of logged names, which it sends before the update that uses them."""
        channel = self._channels[worker]
        with suppress(PeerLost):  # the coordinator finds that out on its own channels
            self._transport.progress()
            while channel.ready:
                nbytes = channel.recv_header().nbytes
                self._names[worker] = json.loads(channel.incoming[HEADER_BYTES:nbytes].numpy().tobytes())
                channel.post_recv()
                self._transport.progress()

    def state_dict(self) -> Tree:
        return {**super().state_dict(), "logs": self._list_logs()}

    def load_state_dict(self, state: Tree) -> None:
        super().load_state_dict(state)
        self._restored_logs = list(state["logs"])
