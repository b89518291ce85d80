"""The base of callbacks that look at each node of a graph, not only at the mean of their weights."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from nnlo.data.loader import BatchLoader
from nnlo.tensors.placement import on_host
from nnlo.training.callbacks import Callback
from nnlo.training.plan.job_plan import JobPlan


@dataclass(frozen=True)
class NodeView:
    """What rank 0 knows of the nodes.

    Attributes:
        models: Yields the number, from 0, and the model of each node that has sent its weights; all share one module.
        make_val_loader: Makes a loader of the validation data; None without any.
    """

    job: JobPlan
    models: Callable[[], Iterator[tuple[int, nn.Module]]]
    make_val_loader: Callable[[], BatchLoader] | None

    def links(self, round_number: int) -> Tensor:
        """The adjacency matrix of the graph in that round, from 0."""
        count = self.job.topology.workers
        mixing = self.job.gossip.mixing(round_number, count, range(count))
        links = torch.zeros(count, count, dtype=torch.bool, device="cpu")
        for node in range(count):
            links[node, list(mixing.in_neighbours(node))] = True
        return links


class NodeCallback(Callback):
    """A callback for a run that starts from its beginning, and which it neither stops nor changes.

    Attributes:
        nodes: Set before `on_train_begin` if the run is on a graph.
        rounds: On a graph, the rounds done, by the samples done after them.
    """

    may_stop = False
    changes_training = False

    def __init__(self) -> None:
        self.nodes: NodeView | None = None
        self.rounds = {0: 0}

    def record_round(self, samples: int, losses: Mapping[int, float]) -> None:
        """Called after each round on a graph, with the samples done and the training loss of each node."""
        self.rounds[samples] = len(self.rounds)

    def node_models(self) -> Iterator[tuple[int, nn.Module]]:
        """Yield the number and the model of each node, as last validated; without a graph, the only model as 0."""
        if self.nodes is not None and len(self.rounds) > 1:
            yield from ((number, on_host(model)) for number, model in self.nodes.models())
        else:
            count = self.nodes.job.topology.workers if self.nodes else 1
            yield from enumerate([on_host(self.manager.model)] * count)

    def close(self) -> None:
        self.nodes = None  # which holds the transport's memory
