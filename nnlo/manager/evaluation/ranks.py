"""Decides which ranks compute a call of `nnlo.evaluate`, `nnlo.predict` or `nnlo.landscape`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, TypeVar

from nnlo.comm import choose_comm
from nnlo.comm.agreement import run_everywhere, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data.datasets.sharded import ShardedLoader
from nnlo.manager.checks import choose_masterless_world
from nnlo.manager.sharing import all_gather_tensors
from nnlo.open_loop import OPEN_LOOPS

T = TypeVar("T")


@dataclass(frozen=True)
class OneModel:
    """The ranks of a call in which only rank 0 has a model, as after `MPIManager.train()`."""

    comm: Any

    def share(self, compute: Callable[..., T]) -> T:
        """Call `compute` on rank 0, with the keyword `comm` for that rank alone, and return its result on all ranks."""
        from nnlo.comm.mpi.lifecycle import MPI

        async def run(transport: Transport) -> T:
            own = await run_on_rank_zero(transport, lambda: compute(comm=MPI.COMM_SELF))
            first: T = (await all_gather_tensors(transport, own))[0]
            return first

        return run_everywhere(choose_masterless_world(self.comm), run)


def choose_ranks(call: Literal["evaluate", "predict", "landscape"], comm: Any, model: object, data: Any) -> Any:
    """Return the communicator of the ranks that share the call; None if this process computes all samples by itself.

    They are the ranks of `comm`, or by default all, unless some of them do not make the call: they are lost, have left
    the script, or a custom loop keeps them from it. If the other ranks have None as their `model`, this is `OneModel`.

    Raises:
        OptionsError: If rank 0 and only some of the others make the call.
    """
    ranks = choose_comm(comm)
    if not hasattr(ranks, "Get_group") or ranks.size == 1:  # no other process is involved
        return ranks
    if comm is None and isinstance(data, ShardedLoader):
        loop = data.get_loop()
        if loop.has_own_weights or loop.absent_ranks:
            return None
    from nnlo.comm.mpi.attendance import Intent, Turnout
    from nnlo.comm.mpi.world import MpiWorld

    world = choose_masterless_world(ranks)
    assert isinstance(world, MpiWorld)
    if any(loop.is_beyond_others() for loop in OPEN_LOOPS) or world.describe_absence():
        return None
    turnout = world.attend(Intent[call.upper()], has_model=model is not None)
    if turnout is Turnout.ALL_WITH_ONE_MODEL:
        return OneModel(ranks)
    return ranks if turnout is Turnout.ALL else None
