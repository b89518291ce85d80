"""Runs a user's Adam, AdamW or SGD with torch's fused kernel, which is faster and can skip a step on the device.

With `fused=None` and `foreach=None`, torch leaves the choice of the implementation open. Only such a group is fused,
and only for the length of a step, so that schedulers, callbacks and checkpoints see the user's own settings.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

#: Only these types are fused: torch 2.13's fused SGD on the CPU leaves most elements of narrower vectors unchanged.
FUSED_TYPES = (torch.float32, torch.float64)
#: torch's classes that, with `fused=True`, can skip a step by a flag on the device.
FUSED_CLASSES = (torch.optim.Adam, torch.optim.AdamW, torch.optim.SGD)


class FusedSteps:
    """The fused steps of an optimizer whose class is one of `FUSED_CLASSES`, and which has no step hooks.

    Args:
        trained: The parameters that can get a gradient. They are contiguous in each step, as are their gradients.
        may_choose: Whether to fuse the groups that leave the choice open; else only the user's choice counts.
    """

    def __init__(self, optimizer: Optimizer, trained: Collection[Tensor], may_choose: bool) -> None:
        self._optimizer = optimizer
        self._members = [[one for one in group["params"] if one in trained] for group in optimizer.param_groups]
        #: For each group, whether nnlo has chosen the fused kernel for it.
        self._are_chosen = [
            may_choose and _leaves_choice(group) and all(map(_has_fused_type, members))
            for group, members in zip(optimizer.param_groups, self._members, strict=True)
        ]
        self._is_state_ready = False

    def _list_groups(self) -> Iterator[tuple[dict[str, Any], list[Tensor], bool]]:
        """Each group, its trained parameters, and whether it is chosen. Loading a state replaces the groups."""
        return zip(self._optimizer.param_groups, self._members, self._are_chosen, strict=True)

    @property
    def can_skip(self) -> bool:
        """Whether all of the next step is fused, and changes nothing if `found_inf` is set.

        Fused SGD creates its momentum even in a step that it skips, so all parameters need their momentum first.
        """
        return all(
            (is_chosen or group["fused"]) and (not group.get("momentum") or all(map(self._has_momentum, members)))
            for group, members, is_chosen in self._list_groups()
        )

    def step(self, found_inf: Tensor | None = None) -> None:
        """Take the optimizer's step. If it `can_skip`, a `found_inf` of 1 skips the step, as under a `GradScaler`."""
        attributes = vars(self._optimizer)
        with self._fusing():
            attributes["found_inf"] = found_inf
            try:
                self._optimizer.step()
            finally:
                del attributes["found_inf"]

    @contextmanager
    def _fusing(self) -> Iterator[None]:
        """A context in which the chosen groups have `fused=True`, unless the kernel cannot take their step."""
        fused = []
        for group, members, is_chosen in self._list_groups():
            if (is_chosen or group["fused"]) and not self._is_state_ready:
                self._prepare_state(members)
            if is_chosen and not self._has_momentum_in_part(group, members):
                fused.append(group)
                group["fused"] = True
        self._is_state_ready = True
        try:
            yield
        finally:
            for group in fused:
                group["fused"] = None

    def _has_momentum(self, parameter: Tensor) -> bool:
        return self._optimizer.state.get(parameter, {}).get("momentum_buffer") is not None

    def _has_momentum_in_part(self, group: Mapping[str, Any], members: list[Tensor]) -> bool:
        """Whether only some of the parameters that SGD is going to step have a momentum, which its kernel refuses."""
        if not group.get("momentum"):
            return False
        return len({self._has_momentum(parameter) for parameter in members if parameter.grad is not None}) > 1

    def _prepare_state(self, members: list[Tensor]) -> None:
        """Lay out a state that comes from elsewhere as the kernel needs it; on a CPU, torch does not check that."""
        for parameter in members:
            state = self._optimizer.state.get(parameter, {})
            for name, value in state.items():
                if name == "step" and not parameter.is_cpu:
                    state[name] = value.to(parameter.device, torch.float32)
                elif isinstance(value, Tensor):
                    state[name] = value.contiguous()

    def note_loaded_state(self) -> None:
        """Call this after the optimizer has loaded a state."""
        self._is_state_ready = False

    def to_unfused_state(self, state: Mapping[int, dict[str, Any]]) -> dict[int, dict[str, Any]]:
        """The "state" of the optimizer's `state_dict`, with Adam's step counts on the host if nnlo has moved them."""
        are_moved: list[bool] = []
        for group, _, is_chosen in self._list_groups():
            are_moved += [is_chosen and not group.get("capturable")] * len(group["params"])
        return {
            number: {**entry, "step": entry["step"].cpu()} if are_moved[number] and "step" in entry else entry
            for number, entry in state.items()
        }


def _has_fused_type(parameter: Tensor) -> bool:
    return type(parameter) is nn.Parameter and parameter.dtype in FUSED_TYPES


def _leaves_choice(group: Mapping[str, Any]) -> bool:
    """Whether a group leaves its implementation open. Which settings may be tensors depends on the kernel."""
    if group["fused"] is not None or group["foreach"] is not None or group["differentiable"]:
        return False
    settings = (group["lr"], group["weight_decay"], *group.get("betas", ()))
    return not any(isinstance(setting, Tensor) for setting in settings)
