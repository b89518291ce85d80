"""Which slice each server holds, the format of its messages, and the jobs that cannot be divided.

Slices end where tensors do for an optimizer that needs shapes, and for `--compress-down sign` or `bins`. Every rank
builds the model once; a server other than rank 0 then keeps only its slice. An algorithm allows slices if its
`slicing_conflict` returns `None`.

The last bits of a synchronous run may depend on the slices with `--clip-norm`. Without `--no-fused`, they also may if a
parameter gets no gradient, or with `--compress-down sign` or `bins`. A lost worker's synchronous update reaches all
slices or none. Servers may apply asynchronous updates in different orders, except with `--record`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import torch
from torch import nn

from nnlo import combinations as terms
from nnlo.adapter import adapter_of
from nnlo.combinations import Facts, check_rules
from nnlo.compress.base import Scope, SliceableCodec
from nnlo.errors import OptionsError
from nnlo.model.local_state import LocalState
from nnlo.optim.module_optimizer import explain_inseparable
from nnlo.roles.context import RankContext
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Layout
from nnlo.tensors.named import copy_structure, with_data, without_values
from nnlo.tensors.placement import HOST
from nnlo.tensors.slices import LayoutSlice, split_layout
from nnlo.training.plan.job_plan import JobPlan


def plan_slices(job: JobPlan, context: RankContext) -> tuple[LayoutSlice, ...]:
    """The slice of each server. Raises OptionsError if the job cannot be divided like this."""
    servers = job.topology.servers
    flag = f"--n-servers {servers}"
    check_rules(job.config.facts | _describe_slicing(job, context))
    runs = []
    if job.optimizer:
        runs = [start for group in context.optimized.flat_groups for start, _ in group.runs]
    slices = slices_of(job, context.layout, runs)
    if len(slices) < servers:
        unit = "weights"
        if _keeps_tensors(job, context.layout):
            unit = "tensors, which this optimizer or codec needs whole"
        raise OptionsError(f"{flag}: the model has only {len(slices)} {unit}: use at most that many servers")
    return slices


def slices_of(job: JobPlan, layout: Layout, runs: Iterable[int] = ()) -> tuple[LayoutSlice, ...]:
    """Cut the layout into a slice for each server, without checks. `runs` are passed to `split_layout`."""
    return split_layout(layout, job.topology.servers, _keeps_tensors(job, layout), runs)


def _keeps_tensors(job: JobPlan, layout: Layout) -> bool:
    """Whether servers need whole parameters. Updates do not matter: workers encode them before they cut them."""
    reply_codec = job.server.reply_wire(layout)
    return _needs_shapes(job) or (reply_codec is not None and reply_codec.scope is Scope.TENSOR)


def _needs_shapes(job: JobPlan) -> bool:
    return job.optimizer is not None and not job.optimizer.is_flat


def _describe_slicing(job: JobPlan, context: RankContext) -> Facts:
    """What the model, the codecs and the optimizer need, as terms of `nnlo.combinations`."""
    layout = context.layout
    update_codec = job.server.wire(layout)
    reply_codec = job.server.reply_wire(layout)
    obstacle = ""
    if job.optimizer is not None and _needs_shapes(job):
        optimizer = job.optimizer.build(torch.empty(0, device="cpu"), context.optimized).optimizer
        obstacle = explain_inseparable(optimizer)
    return {
        terms.GPU_MASTER: job.config.devices.master_gpu and context.device != HOST,
        terms.SENT_MUTATION: bool(layout.mutations),
        terms.CONSTRAINTS: job.optimizer is not None and job.optimizer.applies_constraints,
        terms.WHOLE_UPDATES: update_codec is not None and not isinstance(update_codec, SliceableCodec),
        terms.WHOLE_REPLIES: reply_codec and reply_codec.scope is Scope.VECTOR and context.plan.is_synchronous,
        terms.KERAS_OPTIMIZER: job.optimizer is not None and adapter_of(context.module).uses_keras_optimizer(job),
        terms.WHOLE_STATE: bool(obstacle),
        "obstacle": obstacle,
        "parameter": min((slot.name for slot in layout.mutations), default=""),
    }


def norm_limit(job: JobPlan) -> float | None:
    """The limit of --clip-norm, if it is given."""
    return job.optimizer.clip.norm if job.optimizer else None


def sends_norm(job: JobPlan) -> bool:
    """Whether workers send the norm of each update, behind its sums."""
    return norm_limit(job) is not None and not job.algorithm.synchronous


def slice_wire(job: JobPlan, whole: Layout, part: LayoutSlice) -> WireFormat:
    """The format between a worker and the server of that slice."""
    wire = WireFormat.for_messages(job, part.layout)
    codec = None
    if isinstance(wire.update_codec, SliceableCodec):
        codec = wire.update_codec.as_slice_of(whole)
    return replace(wire, sums=wire.sums + sends_norm(job), update_codec=codec)


def without_model(job: JobPlan, context: RankContext) -> RankContext:
    """Return the context of a server other than rank 0. It keeps the model's shapes if its optimizer needs them."""
    module = nn.Module()
    if adapter_of(context.module).uses_keras_optimizer(job):  # all ranks share its state, by way of the model
        module = context.module
    elif _needs_shapes(job):
        module = copy_structure(context.module, lambda tensor: with_data(tensor, without_values(tensor)))
    if not context.optimized.gives_module:
        context.optimized.module = module
    return context.add(module=module, local_state=LocalState(nn.Module(), context.layout))
