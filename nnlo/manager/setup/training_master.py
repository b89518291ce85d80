"""Lets the master compute a part of each batch by default, if its GPU would otherwise rest.

The roles of the ranks follow from their world, which is chosen before they know each other's devices. So a job in the
mode "split" without `master_trains` may be begun up to three times:

1. With a master that does not train. The ranks take their devices. If rank 0 has a GPU to itself, and no stored run has
   another layout, all raise `MasterCanTrain`. On CPUs, the training simply goes on.
2. With a worker in the master's process. If the set-up refuses that, or needs Downpour, all raise `MasterCannotTrain`.
3. As at first, and now to the end.

Each rank keeps the GPU that it has taken at first, so that none leaves a context on the GPU of another rank.
"""

from __future__ import annotations

from functools import partial

from nnlo.checkpoint.take_over import has_trained_on_rank_zero
from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.errors import NnloError
from nnlo.manager.session import Session, Start
from nnlo.runtime.trial_scope import TrialScope
from nnlo.training.config.devices import CPU


class MasterCanTrain(NnloError):
    """Makes the manager begin again with a master that trains. `start` is what the ranks have settled so far."""

    agreed = True

    def __init__(self, start: Start) -> None:
        super().__init__("rank 0 has a GPU to itself")
        self.start = start


class MasterCannotTrain(NnloError):
    """Makes the manager begin again with a master that does not train. The message is what has stood in the way."""

    agreed = True


async def offer_master(session: Session, transport: Transport, start: Start) -> Start:
    """Raise MasterCanTrain on every rank if the master is to train by default.

    Otherwise return `start`, with the reason if a stored run leaves the master's GPU idle.
    """
    config = session.job.config
    assignment = start.assignment
    if not (session.may_choose_layout and 0 in assignment.unshared_gpus) or CPU in assignment.devices:
        return start
    # A search may have given this GPU to another rank too, which a trial cannot see in its own block.
    shares_gpu = config.shares_gpu or (TrialScope.current is not None and TrialScope.current.shares_gpu)
    if await run_and_broadcast(transport, lambda: shares_gpu):
        return start
    stored = config.checkpoints.source, config.replay.replay
    if await run_and_broadcast(transport, partial(has_trained_on_rank_zero, *stored)) is False:
        return start._replace(idle_reason="as in the stored run")
    raise MasterCanTrain(start)


def with_training_master(start: Start) -> Start:
    """Return the start for a world in which the process of rank 0 has two roles: the master and the first worker."""
    assignment = start.assignment
    assignment = assignment._replace(
        devices=[assignment.devices[0], *assignment.devices],
        gpu_models=[assignment.unshared_gpus[0], *assignment.gpu_models],
    )
    return start._replace(places=[start.places[0], *start.places], assignment=assignment, tries_master=True)
