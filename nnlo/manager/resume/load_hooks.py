"""Runs the model's load hooks on every rank of a resumed `fit` that has the model, and refreshes its pruned weights.

The roles load a checkpoint into flat vectors, which several ranks may share, and some ranks get their weights only with
their first batch. So each rank gives its model the checkpoint's weights before the roles begin, and runs the hooks.
A model without such hooks or pruned layers skips this step.
"""

from __future__ import annotations

from typing import Any

import torch

from nnlo.comm.agreement import run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.model.local_state import decode_tensors
from nnlo.resume.checkpoint import catch_malformed_checkpoint
from nnlo.roles.broadcast import broadcast_state
from nnlo.roles.context import RankContext
from nnlo.roles.validation.model import write_weights
from nnlo.tensors.loading.hooks import ENTRIES_KEY, has_load_hooks
from nnlo.tensors.loading.pruning import list_pruned_layers
from nnlo.tensors.module_state import keep_state, list_tensors, write_tensors
from nnlo.topology.tree import Role
from nnlo.training.plan.job_plan import JobPlan


def needs_load_hooks(context: RankContext) -> bool:
    """Whether loading does more to this rank's model than to copy its tensors. Shards are loaded elsewhere."""
    return not context.layout.sharded and (has_load_hooks(context.module) or bool(list_pruned_layers(context.module)))


async def run_hooks_on_all(transport: Transport, job: JobPlan, context: RankContext) -> None:
    """Run the hooks with the weights of the checkpoint that rank 0 has read. Every rank must call this."""
    first = await run_on_rank_zero(transport, lambda: _read_model(job, context))
    saved = await broadcast_state(transport, first, transport.rank == 0)
    is_guest = transport.shares_process and transport.rank > 0  # which has the model of rank 0
    has_model = not is_guest and job.topology.nodes[transport.rank].role is not Role.SERVER
    await run_on_all(transport, lambda: _run_hooks(context, saved) if has_model and saved["weights"] else None)
    context.local_state.note_load_hooks(saved["changes"], saved["changes"].get(ENTRIES_KEY))
    if context.restored:
        context.local_state.write_adopted(context.restored.master.weights["vector"], context.optimized.layout)


def _read_model(job: JobPlan, context: RankContext) -> dict[str, Any]:
    """What only the first worker has saved of the model, and the weights, unless a custom loop loads these itself."""
    restored = context.restored
    assert restored is not None
    with catch_malformed_checkpoint(restored.checkpoint.folder):
        return {
            "weights": None if job.kind.is_loop else restored.master.weights,
            "changes": restored.read_local_state(),
        }


def _run_hooks(context: RankContext, saved: dict[str, Any]) -> None:
    module = context.module
    write_weights(module, context.optimized.layout, saved["weights"])
    # The hooks see the first worker's unsent tensors. Each worker loads its own ones later, if it has saved any.
    changed = decode_tensors(saved["changes"])
    own = list_tensors(module)
    names = [name for name in changed if name in own and own[name].layout is torch.strided]
    with keep_state(module, names):
        write_tensors(module, {name: changed[name] for name in names})
        context.local_state.run_load_hooks(saved["changes"], saved["changes"].get(ENTRIES_KEY))
