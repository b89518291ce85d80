"""The nodes of a gossip mode as plain calls on quadratics: no transport, no model."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from nnlo import Algo
from nnlo.algos import GossipAlgorithm, InitContext, Value
from nnlo.tensors.flat import Layout

Matrix = NDArray[np.float64]
N = 4
X0 = np.array([3.0, -5.0, 1.0, 7.0]) / 8


def problem(nodes: int, seed: int = 1) -> tuple[Matrix, Matrix]:
    """a, shape (nodes, 1), and c, shape (nodes, N): small whole numbers."""
    rng = np.random.default_rng(seed)
    return rng.integers(1, 4, (nodes, 1)) * 1.0, rng.integers(-8, 9, (nodes, N)) * 1.0


class Nodes:
    """Nodes of a mode as plain calls; what each sends reaches its neighbours as it is, or as a codec makes it."""

    def __init__(self, mode: str, nodes: int, lr: float = 2.0**-4, optimizer: str = "sgd", **options: Any) -> None:
        algo = Algo(optimizer, mode=mode, loss="mse", metrics=(), fused=False, lr=lr, **options)
        assert isinstance(algo.algorithm, GossipAlgorithm)
        self.algorithm = algo.algorithm
        self.mixings = self.algorithm.mixings(nodes)
        self.a, self.c = problem(nodes)
        self.layout = layout = Layout.of(nn.Linear(N, 1, bias=False, dtype=torch.float64))
        start = torch.tensor(X0)
        self.codec = self.algorithm.wire(layout)
        self.x = [torch.zeros_like(start) for _ in range(nodes)]
        self.state = []
        for node, x in enumerate(self.x):
            place = InitContext(
                1 + node, nodes, layout, optimizer=algo.optimizer, neighbours=len(self.mixings[0].in_neighbours(node))
            )
            update = torch.full((self.algorithm.vectors * N,), math.nan, dtype=torch.float64)
            self.state.append(self.algorithm.init(x, update, place))
            self.algorithm.start(x, start, self.state[-1])
        self.rounds = 0

    @property
    def weights(self) -> Matrix:
        return np.array([x.tolist() for x in self.x])

    @property
    def shown(self) -> Matrix:
        return np.array([self.algorithm.shown(*one).tolist() for one in zip(self.x, self.state, strict=True)])

    def kept(self, name: str) -> Matrix:
        return np.array([state[name].tolist() for state in self.state])

    def round(self, steps: int = 1, learns: bool = True) -> None:
        """Each node takes so many steps, if it `learns`; then all exchange."""
        for x, state, a, c in zip(self.x, self.state, self.a, self.c, strict=True):
            for _ in range(steps if learns else 0):
                self.algorithm.local(x, torch.tensor(a) * (x - torch.tensor(c)), 1, state)
        sent = [self.read(self.algorithm.send(*one).clone()) for one in zip(self.x, self.state, strict=True)]
        for node, row in enumerate(self.mixings[self.rounds % len(self.mixings)].rows):
            values = [Value(weight, sent[other]) for other, weight in row]
            own = [other for other, _ in row].index(node)
            self.algorithm.mix(self.x[node], values, own, self.state[node])
        self.rounds += 1

    def read(self, vector: Tensor) -> Tensor:
        if self.codec is not None:
            memory = torch.zeros(self.codec.nbytes, dtype=torch.uint8)
            self.codec.encode(vector, memory, self.codec.init(0, False))
            self.codec.decode(memory, vector)
        return vector.view(self.algorithm.vectors, N)
