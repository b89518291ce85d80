"""The optimizer of one slice, and how its state relates to that of the whole vector, which checkpoints hold."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from nnlo.optim import FlatOptimizer, OptimizerSpec, ParameterGroup
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer
from nnlo.optim.saved_state import join_slices
from nnlo.storage.serialize import Tree
from nnlo.tensors.slices import LayoutSlice


@dataclass(frozen=True, kw_only=True)
class SliceOptimizerSpec(OptimizerSpec):
    """Builds the optimizer of `part`, given the groups of the whole model. It keeps them all, also empty ones."""

    part: LayoutSlice

    @classmethod
    def for_slice(cls, spec: OptimizerSpec, part: LayoutSlice) -> SliceOptimizerSpec:
        """The optimizer of one slice. It does not clip by norm, since the norm is that of all slices."""
        return cls(spec.name, spec.settings, spec.fused, replace(spec.clip, norm=None), spec.source, part=part)

    def build(self, vector: Tensor, groups: OptimizedModel | Sequence[ParameterGroup] = ()) -> FlatOptimizer:
        assert isinstance(groups, OptimizedModel)
        clipped = [ParameterGroup(group.settings, self.part.clip(group.runs)) for group in groups.flat_groups]
        own = OptimizedModel(clipped, groups.module, self.part.layout, groups.keeps_missing)
        if self.is_flat:
            return super().build(vector, own)
        own.unused = groups.unused  # the optimizer is that of the whole model, and other parameters get no gradient
        own.gives_module = groups.gives_module
        return _SliceModuleOptimizer(self.name, partial(self._create, groups), own, self.clip)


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
    """Converts between the `state_dict` of the whole vector's optimizer and those of the slices.

    Args:
        spec: The optimizer.
        model: The whole model.
        slices: All slices.
        first: The optimizer of the first slice.
    """

    def __init__(
        self, spec: OptimizerSpec, model: OptimizedModel, slices: Sequence[LayoutSlice], first: FlatOptimizer
    ) -> None:
        self._spec = spec
        self._model = model
        self._slices = slices
        self._first = first
        self._runs = [run for group in model.flat_groups for run in group.runs]
        #: For each slice, the runs that reach into it: the number of each, and where within it the slice's part lies.
        self._pieces = [
            [
                (number, slice(max(start, part.start) - start, min(stop, part.stop) - start))
                for number, (start, stop) in enumerate(self._runs)
                if part.clip([(start, stop)])
            ]
            for part in slices
        ]

    def _skip_counters(self, part: LayoutSlice) -> slice:
        """Which counters of skipped steps belong to a slice: each parameter that has elements has one."""
        slots = self._model.layout.parameters
        return slice(
            *(sum(slot.size > 0 for slot in slots[:end]) for end in (part.parameters.start, part.parameters.stop))
        )

    def join(self, states: Sequence[Tree]) -> Tree:
        """Join the states of the slices. If their step counts differ, as after a lost update, the first one counts."""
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
        """Split the state of the whole vector into one for each slice. Raises OptionsError if its groups differ."""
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
