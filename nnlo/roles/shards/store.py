"""The store and the optimizer of one server's slice of the centre weights.

Checkpoints hold the state of one optimizer for all weights, so `OptimizerStates` joins and splits the slices' states.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from nnlo.algos import Update
from nnlo.algos.base import mean
from nnlo.comm.base import Transport
from nnlo.optim import Clip, FlatOptimizer, OptimizerSpec, ParameterGroup
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer
from nnlo.optim.saved_state import join_slices
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.store import MasterStore, combined_info
from nnlo.roles.shards.partition import slice_wire
from nnlo.storage.serialize import Tree
from nnlo.tensors.missing import mark_missing
from nnlo.tensors.slices import LayoutSlice
from nnlo.training.plan.job_plan import JobPlan


def squared_norm(gradient: Tensor, clip: Clip, frozen: Sequence[Sequence[int]]) -> float:
    """The square of the norm that `clip` limits: without the `frozen` ranges, and after clipping by value."""
    if frozen or clip.value is not None:
        gradient = gradient.clone()
        Clip(value=clip.value)(gradient)
        for start, stop in frozen:
            gradient[start:stop] = 0.0
    return float(torch.linalg.vector_norm(gradient, dtype=torch.promote_types(gradient.dtype, torch.float32))) ** 2


class SliceStore(MasterStore):
    """The store of this rank's slice. It clips by the norm of the whole gradient, and keeps its own moving average.

    Attributes:
        norm: With --clip-norm, the norm of the next step's gradient over all slices.
        absent: The senders of the next step whose updates never arrived; they count as missing gradients.
        average: The moving average of the slice's weights, if one is kept.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        self.part = part = context.slices[transport.rank]
        self.norm = 0.0
        self.absent: Collection[int] = ()
        self.average: Tensor | None = None
        self._clip = job.optimizer.clip if job.optimizer else Clip()
        workers = job.topology.workers
        index = workers + transport.rank if transport.rank else 0  # further servers are numbered after the workers
        init = job.init_context(index, workers, part.layout, context.optimized)
        spec = job.optimizer
        if spec:
            clip = replace(spec.clip, norm=None)  # `_merge` clips by the norm, which spans all slices
            spec = SliceOptimizerSpec(spec.name, spec.settings, spec.fused, clip, spec.source, part=part)
        init = replace(init, optimizer=spec)
        super().__init__(job.server, context.plan, slice_wire(job, context.layout, part), init, transport.alloc)

    def squared_norm(self, updates: Sequence[ReceivedUpdate]) -> float:
        """This slice's share of the squared norm of the mean of these gradients; 0 without --clip-norm."""
        if self._clip.norm is None:
            return 0.0
        vectors = [Update(self._vector(each), combined_info([each], self._plan.weight_index)) for each in updates]
        vectors[0] = vectors[0]._replace(vector=vectors[0].vector.clone())  # the mean takes its memory
        return squared_norm(mean(vectors), self._clip, self.control.frozen)

    def update_average(self, decay: float) -> None:
        """Add the slice's weights after a step to their exponential moving average."""
        weights = self.arena.vector
        if self.average is None:
            self.average = weights.clone()
        else:
            self.average = self.average.lerp_(weights, 1 - decay)

    def _merge(self, updates: Sequence[Update], weights: Tensor) -> Tensor:
        merged = super()._merge(updates, weights)
        if self._clip.norm is not None:
            self._clip(merged, self.norm)
        return merged

    def _vector(self, update: ReceivedUpdate) -> Tensor:
        if update.info.sender in self.absent:
            return mark_missing(torch.empty_like(self.arena.vector))
        return super()._vector(update)


@dataclass(frozen=True, kw_only=True)
class SliceOptimizerSpec(OptimizerSpec):
    """Builds the optimizer of the slice `part`, with every parameter group of the whole model, even if empty."""

    part: LayoutSlice

    def build(self, vector: Tensor, groups: OptimizedModel | Sequence[ParameterGroup] = ()) -> FlatOptimizer:
        assert isinstance(groups, OptimizedModel)
        clipped = [ParameterGroup(group.settings, self.part.clip(group.runs)) for group in groups.flat_groups]
        own = OptimizedModel(clipped, groups.module, self.part.layout, groups.keeps_missing)
        if self.is_flat:
            return super().build(vector, own)
        own.unused = groups.unused  # the optimizer is that of the whole model, and other parameters get no gradient
        own.gives_module = groups.gives_module
        return self._wrap(_SliceModuleOptimizer, groups, own, vector.device)


class _SliceModuleOptimizer(ModuleOptimizer):
    def _create_optimizer(self) -> torch.optim.Optimizer:
        """Drop any initial state of the other slices, which would replace the trained state when slices are joined."""
        optimizer = super()._create_optimizer()
        for parameter in set(self._module.parameters()) - {parameter for parameter, _ in self._parameters}:
            optimizer.state.pop(parameter, None)
        return optimizer

    def parameter_names(self) -> list[str]:
        """The names of the whole model's parameters, by their numbers in `state_dict`."""
        names = {parameter: name for name, parameter in self._module.named_parameters()}
        return [names[parameter] for group in self.optimizer.param_groups for parameter in group["params"]]


class OptimizerStates:
    """Converts between the `state_dict` of an optimizer for all weights and the `state_dict` of each slice.

    `model` is the whole model, and `first` the optimizer of the first slice.
    """

    def __init__(
        self, spec: OptimizerSpec, model: OptimizedModel, slices: Sequence[LayoutSlice], first: FlatOptimizer
    ) -> None:
        self._spec = spec
        self._model = model
        self._slices = slices
        self._first = first
        self._runs = [run for group in model.flat_groups for run in group.runs]
        #: For each slice, the runs that reach into the slice: each run's number, and the slice's place in the run.
        self._pieces = [
            [
                (number, slice(max(start, part.start) - start, min(stop, part.stop) - start))
                for number, (start, stop) in enumerate(self._runs)
                if part.clip([(start, stop)])
            ]
            for part in slices
        ]

    def _skip_counters(self, part: LayoutSlice) -> slice:
        """A slice's range among the counters of skipped steps. Each parameter that is not empty has a counter."""
        slots = self._model.layout.parameters
        return slice(
            *(sum(slot.size > 0 for slot in slots[:end]) for end in (part.parameters.start, part.parameters.stop))
        )

    def join(self, states: Sequence[Tree]) -> Tree:
        """Join the slices' states. If their step counts differ, as after a lost update, the first slice counts."""
        if isinstance(self._first, _SliceModuleOptimizer):
            return join_slices(states)
        entries: Tree = {}
        parameters = sum(slot.size > 0 for slot in self._model.layout.parameters)
        skipped = torch.zeros(parameters, dtype=torch.int64, device="cpu")
        for part, pieces, state in reversed(list(zip(self._slices, self._pieces, states, strict=True))):
            skipped[self._skip_counters(part)] = state.get("skipped", 0)
            for index, entry in state["state"].items():
                number, place = pieces[index]
                whole = entries.setdefault(number, {})
                for name, value in entry.items():
                    if _is_vector(value) and name not in whole:
                        whole[name] = value.new_zeros(self._runs[number][1] - self._runs[number][0])
                    if _is_vector(value):
                        whole[name][place] = value
                    else:
                        whole[name] = value
        numbers = iter(range(len(self._runs)))
        param_groups = [
            {**saved, "params": [next(numbers) for _ in group.runs]}
            for saved, group in zip(states[0]["param_groups"], self._model.flat_groups, strict=True)
        ]
        joined = {"state": dict(sorted(entries.items())), "param_groups": param_groups, "factor": states[0]["factor"]}
        return {**joined, "skipped": skipped} if skipped.any() else joined

    def split(self, saved: Tree) -> list[Tree]:
        """Split a saved state into the slices' states. Raises OptionsError if its parameter groups differ."""
        if isinstance(self._first, _SliceModuleOptimizer):
            self._spec.build(torch.empty(0, device="cpu"), self._model).load_state_dict(saved)  # checks the groups
            names = self._first.parameter_names()
            entries = saved["optimizer"]["state"].items()
            held = [{slot.name for slot in part.layout.parameters} for part in self._slices]
            own = [{number: entry for number, entry in entries if names[number] in each} for each in held]
            return [{**saved, "optimizer": {**saved["optimizer"], "state": state}} for state in own]
        if len(saved["param_groups"]) != len(self._model.flat_groups):  # stored format 1 may have further groups
            layout = self._model.layout
            whole = self._spec.build(torch.zeros(layout.numel, dtype=layout.dtype, device="cpu"), self._model)
            whole.load_state_dict(saved)
            saved = whole.state_dict()
        states = []
        for part, pieces in zip(self._slices, self._pieces, strict=True):
            state = {
                index: {
                    name: value[place] if _is_vector(value) else value for name, value in saved["state"][number].items()
                }
                for index, (number, place) in enumerate(pieces)
                if number in saved["state"]
            }
            states.append({**saved, "state": state})
            if "skipped" in saved:
                states[-1]["skipped"] = saved["skipped"][self._skip_counters(part)]
        return states


def _is_vector(value: object) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0
