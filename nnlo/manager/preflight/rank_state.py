"""Prepares what each rank keeps to itself: its random generators, and its hold on the model."""

from __future__ import annotations

from nnlo.comm.base import Transport
from nnlo.model.local_state import LocalState
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import RngState
from nnlo.tensors.ownership import ModelTurn
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed


def seed_rank(transport: Transport, job: JobPlan) -> None:
    """Seed the global generators for this rank's training."""
    node = job.topology.nodes[transport.rank]
    leader = transport.peers[node.team[0]] if node.team else transport.id
    numbers = map(job.topology.rank_with_one_server, (transport.id, leader))
    own_seed, team_seed = (derive_seed(job.seed, SeedPurpose.RANK, number) for number in numbers)
    RngState.seed(team_seed)  # the ranks of a team draw the same batches with NumPy or Python
    RngState.seed_torch(own_seed, later_devices=True)  # but each its own dropout masks


def hold_model(transport: Transport, job: JobPlan, context: RankContext) -> RankContext:
    """Return the context with what this rank's role needs to use the model."""
    module, layout = context.module, context.layout
    node = job.topology.nodes[transport.rank]
    local_state = LocalState(module, layout, warns=transport.rank == job.topology.leads[0], watches=node.worker > 0)
    local_state.is_alone = job.topology.workers == 1 and transport.shares_process
    turn = ModelTurn(module, layout) if transport.shares_process and transport.rank == 0 else None
    return context.add(local_state=local_state, turn=turn)
