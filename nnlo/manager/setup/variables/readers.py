"""Finds out which variables a loss, a gradient or an output depends on: it changes them, and runs the step again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from nnlo.data.loader import Batch
from nnlo.manager.setup.division.comparison import sample_elements
from nnlo.model.checks import run_step
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.trial_modes import differentiable_rnns
from nnlo.model.inspect.variables import Variable, is_array, map_leaves
from nnlo.model.losses import Loss
from nnlo.model.replica import batch_on_device
from nnlo.model.step.modes import eval_mode, in_mode
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.structure import list_held_tensors

#: A difference up to this share is rounding, if the step does not repeat itself exactly, as on a GPU.
ROUNDING = 1e-4
#: Changes one variable.
Change = Callable[[Variable], None]


def run_pass(module: nn.Module, loss: Loss, batch: Batch, validates: bool = False) -> list[Tensor]:
    """Run the step on at most one micro-batch; returns its loss, if it has one, and then what else counts as read."""
    x, y = batch_on_device(batch, module)
    if cutter := loss.step.micro_batching:
        x, y, _ = cutter.cut(x, y, None)[0]
        loss = loss.with_step(replace(loss.step, micro_batching=None))
    with GatherCalls(), eval_mode(module) if validates else in_mode(module, training=True), differentiable_rnns(module):
        result = run_step(module, x, y, loss, validates)
        found = list_held_tensors(result.output)
        if validates:  # the numbers of a training step are its log
            found += [torch.as_tensor(number, device="cpu") for number in result.numbers.values()]
        if result.loss is not None or result.output is not None:
            with suppress(Exception):  # it may need more samples
                found.insert(0, loss.of(result))
    return found


class Results(NamedTuple):
    """Some elements of all that the passes have given, and the `values` that they have left in the variables."""

    results: list[Tensor]
    values: dict[str, Any]

    def differs_from(self, other: Results, tolerance: float) -> bool:
        if [one.shape for one in self.results] != [one.shape for one in other.results]:
            return True
        pairs = (
            (own.nan_to_num(), theirs.nan_to_num()) for own, theirs in zip(self.results, other.results, strict=True)
        )
        return any((own - theirs).norm() > tolerance * theirs.norm() for own, theirs in pairs)


class Experiments:
    """Runs the step from a saved `state`, each time after another change. `prepare` follows each change.

    Attributes:
        can_tell: False if the step fails, gives nothing, or has other results each time.
    """

    def __init__(
        self,
        state: SavedState,
        loss: Loss,
        batch: Batch,
        variables: Sequence[Variable],
        prepare: Callable[[], object] = lambda: None,
    ) -> None:
        self._state = state
        self._run = partial(run_pass, state.module, loss, batch)
        self._variables = variables
        self._prepare = prepare
        self.usual = self.observe((), _keep)
        self.can_tell = bool(self.usual and self.usual.results)
        self._tolerance: float | None = None

    def observe(self, variables: Iterable[Variable], change: Change) -> Results | None:
        """Change these variables, and run two passes of training and one of validation; None if the step fails."""

        def apply() -> None:
            for variable in variables:
                change(variable)
            self._prepare()

        module = self._state.module
        with suppress(Exception), isolated_rng(0), self._state.undoing():
            apply()
            results = self._run()
            results += _differentiate(module, results)
            results += self._run()  # a variable may reach the loss through another
            results = [sample_elements(one) for one in results if is_array(one)]
            values = {variable.name: variable.describe() for variable in self._variables}
            apply()
            with suppress(Exception):  # the step may be meant only for training
                results += [sample_elements(one) for one in self._run(validates=True) if is_array(one)]
            return Results(results, values)
        return None

    def has_effect(self, outcome: Results | None, least: float = 0.0) -> bool:
        """Whether the results differ from the usual ones, by more than the share `least`, and not by chance."""
        assert self.usual is not None
        if outcome is None or not outcome.differs_from(self.usual, least):
            return False
        if self._tolerance is None:
            again = self.observe((), _keep)
            self.can_tell = again is not None and not again.differs_from(self.usual, ROUNDING)
            self._tolerance = ROUNDING if again is None or again.differs_from(self.usual, 0.0) else 0.0
        return self.can_tell and outcome.differs_from(self.usual, self._tolerance)

    def find_read(
        self, variables: Sequence[Variable], change: Change, least: float = 0.0
    ) -> tuple[list[Variable], Results | None]:
        """Return those of `variables` whose `change` has an effect, and the outcome of changing them all.

        Variables with the same last name, as in the layers of one class, are tried together.
        """
        if not (variables and self.can_tell):
            return [], self.usual
        joint = self.observe(variables, change)
        if joint is not None and not self.has_effect(joint, least):
            return [], joint
        groups: dict[Any, list[Variable]] = defaultdict(list)
        for variable in variables:
            groups[variable.name.rpartition(".")[2]].append(variable)
        if len(groups) == 1:
            return list(variables) if joint else [], joint
        read = (group for group in groups.values() if self.has_effect(self.observe(group, change), least))
        return [variable for group in read for variable in group], joint

    def find_read_values(self, variables: Sequence[Variable]) -> tuple[list[Variable], set[str]]:
        """For variables with tensors or floats, return those that are read, and the names of those that are carried."""
        least = 0.0 if next(self._state.module.parameters()).is_cpu else ROUNDING
        read, raised = self.find_read(variables, partial(_shift, is_up=True), least)
        names = {variable.name for variable in read}
        rest = [variable for variable in variables if variable.name not in names]
        also_read, lowered = self.find_read(rest, partial(_shift, is_up=False), least)
        carried = {variable.name for variable in variables}
        if self.usual and raised and lowered:
            usual = self.usual.values
            carried = {name for name in carried if not raised.values[name] == lowered.values[name] == usual[name]}
        return [*read, *also_read], carried


def _keep(variable: Variable) -> None:
    """The change of the usual passes."""


def _differentiate(module: nn.Module, results: Sequence[Tensor]) -> list[Tensor]:
    """The gradients, on which alone a variable may act, as in a gradient reversal; or those that the step has left."""
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    gradients: Iterable[Tensor | None] = (parameter.grad for parameter in parameters)
    if results and results[0].requires_grad:
        with suppress(RuntimeError):  # such as with reentrant checkpoints
            gradients = torch.autograd.grad(results[0], parameters, retain_graph=True, allow_unused=True)
    return [sample_elements(gradient) for gradient in gradients if gradient is not None]


def _shift(variable: Variable, is_up: bool) -> None:
    """Give all numbers much larger or smaller values, each by another factor, so that no normalisation hides that."""

    def convert(leaf: Any) -> Any:
        if isinstance(leaf, (float, np.floating)):
            number = float(leaf)
            return type(leaf)(number + abs(number) + 1 if is_up else number / 16)
        if not is_array(leaf) or isinstance(leaf, nn.Parameter):
            return leaf
        values = leaf.detach() if isinstance(leaf, Tensor) else torch.tensor(leaf, device="cpu")
        pattern = 1 + torch.arange(values.numel(), device=values.device).view(values.shape) % 3
        if values.dtype is torch.bool:
            shifted = ~values
        elif is_up:
            shifted = (values + (values.abs() + 1) * pattern).to(values.dtype)
        else:
            shifted = (values * pattern / 64).to(values.dtype)
        return shifted if isinstance(leaf, Tensor) else shifted.numpy()

    variable.write(map_leaves(variable.value, convert))
