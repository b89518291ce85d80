"""The settings of a training whose workers only exchange (`contenders/exchanging.py`), and what a round achieves.

The gradient of `vector.Vector` needs no computation. The master applies all updates, as it does for workers on other
hosts (`--transport shm`).
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from helpers.cores import idle, spent
from helpers.launch import CONTENDERS, PYTHON
from helpers.turns import SHORT, Command, Contender, Counter
from nnlo import Algo, Data
from nnlo.topology import Topology

UNLIMITED = 10**9
"""Batches per worker, more than any benchmark needs."""


@dataclass(frozen=True)
class Setting:
    """What is trained: the number of parameters, options of `Algo`, and the number of masters including the root."""

    parameters: int = 1000
    options: Mapping[str, Any] = field(default_factory=dict)
    masters: int = 1

    @property
    def sync_every(self) -> int:
        return int(self.options.get("sync_every", 1))

    def algo(self) -> Algo:
        return Algo("sgd", lr=0.01, loss="mse", metrics=(), **{"mode": "downpour"} | self.options)

    def command(self, workers: int) -> Command:
        told, ranks = json.dumps([self.parameters, dict(self.options), self.masters]), workers + self.masters
        return ["mpirun", "-np", str(ranks), PYTHON, str(CONTENDERS / "exchanging.py"), told], ranks


class Batches(Data):
    """Batches of one sample without end for each worker; `counter` counts them."""

    shards_itself = True

    def __init__(self, counter: Counter | None = None) -> None:
        super().__init__(1)
        self.counter = counter

    def count_data(self) -> int:
        return UNLIMITED

    def generate_data(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for _ in range(UNLIMITED):
            if self.counter:
                self.counter.add(1)
            yield np.zeros((1, 1), np.float32), np.zeros((1, 1), np.float32)


class Tally:
    """What a training achieves in the short turns of one round, and the core time that it takes."""

    def __init__(self, contender: Contender, workers: int, setting: Setting) -> None:
        self._contender, self._workers, self._setting = contender, workers, setting
        self._before, self._batches = self._spent(), contender.samples()
        self._seconds = self._idle = 0.0

    def _spent(self) -> np.ndarray:
        return np.array([spent(pid) for pid in self._contender.pids()])

    def turn(self) -> None:
        nowhere = idle()
        self._seconds += self._contender.run(SHORT)
        self._idle += idle() - nowhere

    def figures(self) -> dict[str, float]:
        """The batches/s, and the core time per update in microseconds by kind of rank.

        rows: how many updates an aggregator sends as one message. others: the cores that other processes used.
        """
        while self._contender.samples() == self._batches:  # a short round on a busy machine
            self.turn()
        setting, used, batches = self._setting, self._spent() - self._before, self._contender.samples() - self._batches
        topology = Topology.of(self._workers + setting.masters, setting.masters)
        relays = [node.rank for node in topology.nodes if node.rank and not node.worker]
        kinds = {"master": used[0], "relays": used[relays].sum(), "workers": used[list(topology.leads)].sum()}
        return {
            "rate": batches / self._seconds,
            **{name: 1e3 * ms * setting.sync_every / batches for name, ms in kinds.items()},
            "rows": self._workers / len(relays) if relays and "synchronous" in setting.options else 1.0,
            "others": (os.cpu_count() or 1) - (self._idle + used.sum()) / (1e3 * self._seconds),
        }
