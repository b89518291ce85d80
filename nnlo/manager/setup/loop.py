"""What set-up does differently for a user's own loop, whose step cannot be tried."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from nnlo.comm.agreement import raise_on_all
from nnlo.comm.base import Transport
from nnlo.manager.setup.probe import ModelFacts
from nnlo.model.inspect.state import list_declared
from nnlo.roles.context import RankContext
from nnlo.roles.loop.epochs import EpochAnnouncer, EpochFollower
from nnlo.tensors.flat import StateChanges, is_all_finite
from nnlo.tensors.named import find_owner
from nnlo.torch_compat import non_persistent_buffers
from nnlo.training.job import Job
from nnlo.training.loop.handover import Loop


def assume_facts(module: nn.Module) -> ModelFacts:
    """The facts of a model whose step cannot be tried.

    Training is assumed to change what the model declares, and the buffers of its `state_dict`, except masks.
    """
    changing = list_declared(module)
    for name, buffer in module.named_buffers():
        owner, leaf = find_owner(module, name)
        is_mask = buffer.dtype is torch.bool or buffer.is_sparse or not is_all_finite(buffer)
        if leaf not in non_persistent_buffers(owner) and not is_mask:
            changing.add(name)
    return ModelFacts(changes=StateChanges(frozenset(changing)))


async def connect_loop(transport: Transport, job: Job, loop: Loop, context: RankContext) -> RankContext:
    """Connect rank 0 with the workers' loops, restore these, and let them run up to their first batch.

    Raises:
        Finished: On every rank, if the run to resume has nothing left to train; the loops have its state then.
        OptionsError: On every rank, if its checkpoint does not fit the loop.
    """
    loop.seed = job.seed
    if transport.rank == 0:
        workers = [transport.peers[rank] for rank in job.topology.leads]
        announcer = EpochAnnouncer(transport, workers, loop, context.layout)
        context = replace(context, announcer=announcer)
        if context.restored:
            await announcer.resume(context.restored, loop.finished_reason)
    elif job.topology.nodes[transport.rank].worker:
        follower = EpochFollower(transport, loop, context.layout)
        context = replace(context, follower=follower, idle_wait=follower.wait)
        if context.resuming:
            await follower.resume(context.module)
        await follower.begin_first_epoch(context.module)
    elif context.resuming:  # a further server
        for _ in range(EpochAnnouncer.AGREEMENTS):
            await raise_on_all(transport, None)
    await raise_on_all(transport, None)
    return context
