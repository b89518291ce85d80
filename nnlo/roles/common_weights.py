"""One copy of the weights for the first worker of a collective and for the coordinator in its process.

The coordinator needs the weights only after a full report, while the worker waits. So it reads the worker's own, and
full reports carry only the buffers. Nodes of a graph differ from the mean that is validated, and share nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from nnlo.comm.base import Transport, Waitable
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.roles.control import Control
from nnlo.tensors.flat import Arena, Layout


@dataclass
class CommonStepper:
    """What the two roles need of each other's optimizers.

    Attributes:
        optimizer: The worker's, whose state a callback may save; None unless all workers have the same state.
        run_ahead: That of the `TrainingController`; None while the coordinator is busy, as with a checkpoint.
    """

    optimizer: FlatOptimizer | None = None
    run_ahead: Callable[[bool, int], Control] | None = None


class CommonWeights(Waitable):
    """The memory that both roles use; ready while the worker may change the weights.

    Attributes:
        arena: The worker's weights and buffers, with a spare byte behind them. The coordinator uses only the weights.
        gradient: The worker's gradient, which holds nothing between two rounds.
    """

    wakes = True
    ready = True

    def __init__(self, transport: Transport, layout: Layout) -> None:
        self.arena = Arena(layout, 0, transport.alloc(Arena.nbytes(layout, 0) + 1))
        self.gradient = transport.alloc(self.arena.vector.nbytes).view(layout.dtype)

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Keep the worker from going on after it has sent its state for a checkpoint."""
        self.ready = False
        yield
        self.ready = True

    @contextmanager
    def preserve(self) -> Iterator[None]:
        """Undo what the body does to the weights: a model may change them in eval mode, and workers must stay equal."""
        self.gradient.copy_(self.arena.vector)
        yield
        self.arena.vector.copy_(self.gradient)
