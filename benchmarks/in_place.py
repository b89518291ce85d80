"""The effect of mixing in place: DSGT and DSGD on MNIST with one digit per node, in loops of a few lines.

    GetData mnist --source FOLDER
    python benchmarks/in_place.py --graph cycle

Mixing in place, as in javieryu/nn_distributed_training, updates one node after another, each with its neighbours'
current values: some of them have already been mixed in this round, and the sum over all nodes is no longer preserved.
With snapshots, all nodes read the values from before the round, as in the equations and in nnlo. The settings are those
of the published runs.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from nnlo.data.lists import resolve_files
from nnlo.data.prepare import prepare
from nnlo.models.conv1 import get_model
from nnlo.topology.graphs import GraphOptions

NODES, BATCH, RATE, FALL = 10, 64, 0.005, 0.001
Mix = Callable[[list[Tensor], list[Tensor]], list[Tensor]]


class Nodes:
    """The weights of all nodes, and an endless stream of batches for each, from its own digit."""

    def __init__(self, graph: str) -> None:
        torch.manual_seed(1)
        self.net = get_model(normalize=True)
        self.x = [parameters_to_vector(self.net.parameters()).detach() for _ in range(NODES)]
        self.w = torch.tensor(GraphOptions(graph=graph).mixings(NODES)[0].matrix, dtype=torch.float32)
        lists = prepare("mnist")
        self.train, self.test = samples(lists.train_list), samples(lists.test_list)
        self._draws = [self._batches(digit) for digit in range(NODES)]

    def _batches(self, digit: int) -> Iterator[Tensor]:
        chance, own = np.random.default_rng([1, digit]), np.flatnonzero(self.train[1].numpy() == digit)
        while True:
            order = chance.permutation(own)
            yield from (torch.as_tensor(order[start : start + BATCH]) for start in range(0, len(order), BATCH))

    def gradient(self, node: int) -> Tensor:
        """The gradient of the node's next batch at its current weights."""
        chosen = next(self._draws[node])
        vector_to_parameters(self.x[node], self.net.parameters())
        loss = cross_entropy(self.net(self.train[0][chosen]), self.train[1][chosen])
        return parameters_to_vector(torch.autograd.grad(loss, list(self.net.parameters())))

    def accuracies(self) -> list[float]:
        found = []
        for x in self.x:
            vector_to_parameters(x, self.net.parameters())
            with torch.no_grad():
                found.append(float((self.net(self.test[0]).argmax(1) == self.test[1]).float().mean()))
        return found

    def snapshots(self, values: list[Tensor], steps: list[Tensor]) -> list[Tensor]:
        """sum_j W_ij v_j + step_i."""
        return list(self.w @ torch.stack(values) + torch.stack(steps))

    def in_place(self, values: list[Tensor], steps: list[Tensor]) -> list[Tensor]:
        """The same, but v_j is already the new value for the nodes that come before i."""
        values = list(values)
        for node, step in enumerate(steps):
            values[node] = self.w[node] @ torch.stack(values) + step
        return values


def samples(listed: Path) -> tuple[Tensor, Tensor]:
    """The images and their digits."""
    pieces = []
    for path in resolve_files(listed, "MNIST"):
        with h5py.File(path) as piece:
            pieces.append((piece["features"][:], piece["labels"][:].argmax(1)))
    x, y = (np.concatenate(part) for part in zip(*pieces, strict=True))
    return torch.tensor(x), torch.tensor(y)


def run_dsgt(nodes: Nodes, mix: Mix, rounds: int) -> str:
    """DSGT: x <- W x - rate y, then y <- W y + the change of the gradients."""
    y = g = [nodes.gradient(node) for node in range(NODES)]
    for _ in range(rounds):
        nodes.x = mix(nodes.x, [-RATE * one for one in y])
        now = [nodes.gradient(node) for node in range(NODES)]
        y, g = mix(y, [new - old for new, old in zip(now, g, strict=True)]), now
    share = torch.stack(y).sum(0).norm() / torch.stack(g).sum(0).norm()
    return f"; the y add up to {float(share):.2f} of the gradients' sum"


def run_dsgd(nodes: Nodes, mix: Mix, rounds: int) -> str:
    """DSGD: x <- W x, then a gradient step."""
    rate, nothing = RATE, [torch.zeros_like(one) for one in nodes.x]
    for _ in range(rounds):
        nodes.x = mix(nodes.x, nothing)
        nodes.x = [x - rate * nodes.gradient(node) for node, x in enumerate(nodes.x)]
        rate *= 1 - FALL * rate
    return ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--graph", default="cycle", choices=("cycle", "complete", "wheel", "random"))
    parser.add_argument("--rounds", type=int, default=2000)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for name, train in (("DSGT", run_dsgt), ("DSGD", run_dsgd)):
        for how in (Nodes.snapshots, Nodes.in_place):
            nodes = Nodes(arguments.graph)
            said = train(nodes, partial(how, nodes), arguments.rounds)
            found = nodes.accuracies()
            mean = f"{min(found):.3f} to {max(found):.3f}, mean {sum(found) / NODES:.3f}"
            print(f"{name}, {arguments.graph}, {how.__name__}: {mean}{said}", flush=True)


if __name__ == "__main__":
    main()
