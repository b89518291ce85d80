"""Finds the `Trait`s of the variables that a probe has changed, by further passes on its few samples."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from nnlo.data.loader import Batch
from nnlo.manager.data_probe import has_sample_rows, repeat_rows
from nnlo.manager.setup.variables.counters import Watch
from nnlo.manager.setup.variables.readers import ROUNDING, Experiments, run_pass
from nnlo.model.inspect.generators import advance
from nnlo.model.inspect.reachable import find_iterator
from nnlo.model.inspect.saved_tensors import LARGE
from nnlo.model.inspect.state import SavedState, list_declared, list_declared_attributes
from nnlo.model.inspect.step_state import get_step_state, is_counter
from nnlo.model.inspect.trial_modes import change_weights
from nnlo.model.inspect.variables import (
    MISSING,
    Trait,
    Variable,
    find_variables,
    guess_traits,
    is_array,
    list_arrays,
    list_leaves,
    map_leaves,
    mark_array,
)
from nnlo.model.inspect.walker import CONTAINERS, SCALARS
from nnlo.model.losses import Loss
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.hooks import list_users_hooks
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import named_owners, saved_name
from nnlo.tensors.structure import map_tensors

#: The relative change of the weights, after which a moving average of them moves.
_SHIFT = 0.01
#: Variables of these kinds need no further pass.
_KNOWN = Trait.NETWORK | Trait.TRAINABLE | Trait.METRIC
_OF_MODEL = Trait.ATTRIBUTE | Trait.BUFFER


class _Seen(NamedTuple):
    """What a pass has left in a variable; `total` is the value of a single number."""

    content: Any
    length: int
    shapes: list[tuple[int, ...]]
    total: float | None

    @classmethod
    def of(cls, variable: Variable) -> _Seen:
        value = variable.value
        shapes = [tuple(array.shape) for array in list_arrays(value)]
        is_number = type(value) in (int, float) or (is_array(value) and np.prod(value.shape) == 1)
        total = abs(complex(value.item() if shapes else value)) if is_number else None
        return cls(variable.describe(), len(value) if isinstance(value, CONTAINERS) else 0, shapes, total)


def sort_variables(state: SavedState, loss: Loss, batch: Batch, changed: Sequence[Variable]) -> dict[str, Trait]:
    """Return the traits of the `changed` variables, by their names. This leaves no trace."""
    step_state = get_step_state(state.module)
    traits = {variable.name: variable.traits for variable in changed}
    # A text is a setting, such as the kind of problem that a model notes at its first batch.
    unknown = [one for one in changed if not (one.has(_KNOWN) or one.has(Trait.TEXT))]
    names = {variable.name: variable.traits & _OF_MODEL for variable in unknown}
    has_iterator = bool(names and find_iterator(step_state.list_members()))
    if has_iterator:  # each pass takes an item from it
        names = {name: known for name, known in names.items() if known}
    if names:
        with suppress(Exception):  # a second pass may need the backward pass of the first
            traits |= _Sorting(state, loss, batch, names).run(can_repeat=not has_iterator)
    for name in list_declared_attributes(state.module):
        traits.setdefault(name, Trait.ATTRIBUTE | Trait.UNSORTED | Trait.TENSOR | Trait.WRITTEN)
    for name in {
        *list_declared_attributes(state.module),
        *map(saved_name, list_declared(state.module)),
    } & traits.keys():
        traits[name] |= Trait.READ | Trait.MIXED
    return traits


class _Sorting:
    """The passes for the variables with these names, of which `places` says whether they lie in the model."""

    def __init__(self, state: SavedState, loss: Loss, batch: Batch, places: dict[str, Trait]) -> None:
        self._state = state
        self._module = state.module
        self._other = _halve_inputs(batch)  # valid samples that have other statistics
        self._larger: Batch | None = None
        if has_sample_rows(batch):
            cutter = loss.step.micro_batching
            rows, last = range(min(batch.samples, cutter.most) if cutter else batch.samples), batch.samples - 1
            self._other = _halve_inputs(repeat_rows(batch, [last] * len(rows)))
            self._larger = repeat_rows(batch, [*rows, last])
            batch = repeat_rows(batch, rows)
            loss = loss.with_step(replace(loss.step, micro_batching=None))
        self._loss = loss
        self._batch = batch
        self._traits = dict(places)
        self._fixed: dict[str, Variable] = {}  # the variables, if no pass replaces the objects that have them
        self._first_parts = _count_parts(self._module)
        self._first_values: dict[str, Any] = {}
        self._row_axes: dict[str, list[int]] = {}
        self._clocks: set[str] = set()

    def run(self, can_repeat: bool) -> dict[str, Trait]:
        start = self._find()
        are_nested = any(name.rpartition(".")[0] in self._traits for name in self._traits)
        if start.keys() == self._traits.keys() and not are_nested:
            self._fixed = start
        self._first_values = {name: _copy_container(variable.value) for name, variable in start.items()}
        first_seen = self._observe(start)
        self._compare_batches(first_seen)
        if self._are_all_gates():
            return self._traits
        can_tell = False
        if can_repeat:
            self._find_clocks(first_seen)
            with isolated_rng(0), self._state.undoing():
                change_weights(self._module, _SHIFT)
                for _ in range(2):
                    run_pass(self._module, self._loss, self._batch)
                with SavedState(self._module, is_sparing=True) as later:
                    can_tell = self._find_readers(later)
        if not can_tell:
            self._assume_readers()
        return self._traits

    def _find(self) -> dict[str, Variable]:
        """The variables where they are now: a pass may create the object that has them."""
        if self._fixed:
            return {name: variable._replace(traits=self._traits[name]) for name, variable in self._fixed.items()}
        return find_variables(self._module, get_step_state(self._module).list_members(), self._traits)

    def _add(self, name: str, trait: Trait, is_true: object = True) -> None:
        if is_true:
            self._traits[name] |= trait

    # How the variables change.

    def _observe(self, start: dict[str, Variable]) -> dict[str, _Seen]:
        """Run the same pass twice; returns what the first has left."""
        seen = [{name: _Seen.of(variable) for name, variable in start.items()}]
        with isolated_rng(0), self._state.undoing():
            change_weights(self._module, _SHIFT)
            variables = start
            for _ in range(2):
                held = [
                    (name, one, mark_array(one)) for name in variables for one in list_arrays(variables[name].value)
                ]
                with isolated_rng(0):
                    run_pass(self._module, self._loss, self._batch)
                for name, array, mark in held:
                    self._add(name, Trait.WRITTEN, mark_array(array) != mark)
                variables = self._find()
                seen.append({name: _Seen.of(variable) for name, variable in variables.items()})
            for name in variables.keys() & seen[1].keys():
                self._note_changes(variables[name], seen[0].get(name), seen[1][name], seen[2][name])
        return seen[1]

    def _note_changes(self, variable: Variable, start: _Seen | None, first: _Seen, second: _Seen) -> None:
        name, value = variable.name, variable.value
        self._add(name, guess_traits(value) & (Trait.TENSOR | Trait.GENERATOR))
        self._add(name, Trait.LARGE, any(np.prod(shape) >= LARGE for shape in second.shapes))
        self._add(name, Trait.MOVING, first.content != second.content)
        self._add(name, Trait.GROWING, second.length > first.length or isinstance(value, deque))
        self._add(name, Trait.RESIZED, variable.has(Trait.BUFFER) and not (start and start.shapes == second.shapes))
        if first.total is not None and second.total is not None:
            before = (start and start.total) or 0.0
            self._add(name, Trait.METER, np.isclose(second.total - first.total, first.total - before, rtol=ROUNDING))

    def _compare_batches(self, first: dict[str, _Seen]) -> None:
        """See what a first pass leaves with other samples and other random numbers, and with one more sample."""
        for name, other in self._try_batch(self._other, seed=1).items():
            self._add(name, Trait.SAMPLED, name in first and other.content != first[name].content)
        of_larger = self._try_batch(self._larger, seed=0) if self._larger else {}
        for name in self._traits.keys() - of_larger.keys():  # most draws are for each sample
            self._add(name, Trait.SIZED, Trait.GENERATOR in self._traits[name])
        for name, larger in of_larger.items():
            if name in first and larger.content != first[name].content:
                self._add(name, Trait.SIZED)
                if larger.shapes != first[name].shapes and len(larger.shapes) == len(first[name].shapes):
                    self._add(name, Trait.ROWS)
                    self._row_axes[name] = list(map(_find_other_axis, larger.shapes, first[name].shapes))

    def _find_clocks(self, first: dict[str, _Seen]) -> None:
        """Note the floats that the same pass leaves different each time. A step may sleep until a raised deadline."""
        floats = {name for name, one in self._find().items() if _has_values(one) and not one.has(Trait.TENSOR)}
        again = self._try_batch(self._batch, seed=0) if floats else {}
        self._clocks = {name for name in again.keys() & first.keys() & floats if again[name] != first[name]}

    def _try_batch(self, batch: Batch, seed: int) -> dict[str, _Seen]:
        with suppress(Exception), isolated_rng(seed), self._state.undoing():  # the step may not take these samples
            change_weights(self._module, _SHIFT)
            run_pass(self._module, self._loss, batch)
            return {name: _Seen.of(variable) for name, variable in self._find().items()}
        return {}

    # What reads them.

    def _are_all_gates(self) -> bool:
        """Whether there are only counters that the step compares. Further passes would set off what they wait for."""
        found = list(self._find().values())
        if len(found) < len(self._traits) or not all(is_counter(variable.traits) for variable in found):
            return False
        self._find_gates(self._state, found)
        return all(Trait.GATE in traits for traits in self._traits.values())

    def _find_readers(self, state: SavedState) -> bool:
        """Find the variables that a later step reads, by changing them. Returns whether the experiments could tell.

        `state` holds the model and the variables as two passes have left them.
        """
        valued, others = self._list_candidates()
        if not (valued or others):
            return True
        counters = [one for one in others if one.has(Trait.MOVING) and not one.has(Trait.SAMPLED | Trait.GROWING)]
        try_changes = partial(Experiments, state, self._loss, _halve_inputs(self._batch), valued)
        experiments = try_changes()
        carried = self._note_readers(experiments, valued, others)
        if not experiments.can_tell:
            return False
        self._find_gates(state, counters)
        self._find_indices(experiments, others, counters)
        self._find_mixed_rows(experiments, valued)
        # A step may read a variable only once a counter has passed a bound, as after a warm-up. Only the model's own
        # counters are sent ahead to see that: a step may write its files every so many calls.
        gates = self._select(counters, Trait.GATE | Trait.ATTRIBUTE)
        unread = [one for one in self._select_unread_of_model(valued) if one.name in carried]
        if gates and unread:
            ahead = try_changes(lambda: [Watch(gate, is_ahead=True) for gate in gates])
            self._note_readers(ahead, unread, self._select_unread_of_model(others))
        return True

    def _list_candidates(self) -> tuple[list[Variable], list[Variable]]:
        """Return two lists to experiment with: variables with computed values, and other variables to reset."""
        found = self._find().values()
        computed = {one.name for one in found if _has_values(one)} - self._clocks
        valued = [one for one in found if one.name in computed and one.has(Trait.MOVING | Trait.SAMPLED)]
        others = [one for one in found if one.name not in computed and _can_reset(one)]
        # A flag may say that hooks or objects have been set up. No snapshot holds these, so none may hold the flag.
        if _count_parts(self._module) != self._first_parts or not all(map(_is_plain_state, found)):
            others = [one for one in others if one.has(Trait.MOVING | Trait.SAMPLED)]
        return valued, others

    def _find_mixed_rows(self, experiments: Experiments, valued: Sequence[Variable]) -> None:
        """Note the variables with a row for each sample that the step reads without regard to the order of the rows."""
        for variable in self._select(valued, Trait.ROWS | Trait.READ):
            swapped = experiments.observe([variable], self._reverse_rows)
            self._add(variable.name, Trait.MIXED, not experiments.has_effect(swapped, ROUNDING))

    def _note_readers(
        self, experiments: Experiments, valued: list[Variable], others: list[Variable]
    ) -> Collection[str]:
        read, carried = experiments.find_read_values(valued)
        for variable in (*read, *experiments.find_read(others, self._reset)[0]):
            self._add(variable.name, Trait.READ)
        for name in carried:
            self._add(name, Trait.CARRIED)
        return carried

    def _is_read(self, variable: Variable) -> bool:
        return Trait.READ in self._traits[variable.name]

    def _select_unread_of_model(self, variables: Sequence[Variable]) -> list[Variable]:
        return [variable for variable in variables if variable.has(_OF_MODEL) and not self._is_read(variable)]

    def _select(self, variables: Sequence[Variable], traits: Trait) -> list[Variable]:
        return [variable for variable in variables if traits in self._traits[variable.name]]

    def _reset(self, variable: Variable) -> None:
        """Give a variable the value that a resume would leave it with."""
        if variable.has(Trait.GENERATOR):
            advance(variable.value)
        else:
            variable.write(_copy_container(self._first_values.get(variable.name, MISSING)))

    def _reverse_rows(self, variable: Variable) -> None:
        axes = iter(self._row_axes[variable.name])

        def reverse(leaf: Any) -> Any:
            if not is_array(leaf):
                return leaf
            return leaf.detach().flip(next(axes)) if isinstance(leaf, Tensor) else np.flip(leaf, next(axes)).copy()

        variable.write(map_leaves(variable.value, reverse))

    def _find_gates(self, state: SavedState, counters: Sequence[Variable]) -> None:
        watches: list[Watch] = []
        if numbers := [counter for counter in counters if not counter.has(Trait.GENERATOR)]:
            with suppress(Exception), isolated_rng(0), state.undoing():
                watches += map(Watch, numbers)
                run_pass(self._module, self._loss, self._batch)
        for counter, watch in zip(numbers, watches, strict=False):
            self._add(counter.name, Trait.GATE, watch.is_compared)

    def _find_indices(self, experiments: Experiments, others: list[Variable], counters: list[Variable]) -> None:
        """A counter must not be restored alone if the step then fails, as for the index of a list that begins anew."""
        logs = [variable for variable in self._select(others, Trait.GROWING) if not self._is_read(variable)]
        if logs and counters and experiments.observe(logs, self._reset) is None:
            for counter in counters:
                rest = [*logs, *(other for other in counters if other is not counter)]
                self._add(counter.name, Trait.INDEX, experiments.observe(rest, self._reset) is None)

    def _assume_readers(self) -> None:
        """If no experiment can tell, take for state what a model carries on, and keep the counters."""
        for name, traits in self._traits.items():
            is_carried = Trait.MOVING | Trait.TENSOR | Trait.ATTRIBUTE in traits
            is_log = bool(traits & (Trait.ROWS | Trait.GROWING | Trait.METER))
            self._add(name, Trait.READ, (is_carried and not is_log) or (Trait.BUFFER in traits and is_of_loss(name)))
            self._add(name, Trait.GATE, is_counter(traits))


def _has_values(variable: Variable) -> bool:
    """Whether a variable holds what has been computed from samples or weights, rather than counts and flags."""
    if variable.has(Trait.GROWING):
        return False
    has_floats = any(isinstance(leaf, (float, np.floating)) for leaf in list_leaves(variable.value))
    return variable.has(Trait.TENSOR) or (has_floats and variable.has(Trait.SAMPLED))


def _can_reset(variable: Variable) -> bool:
    """An object that the step has created once, such as a file, is no state itself."""
    is_plain = isinstance(variable.value, (*SCALARS, *CONTAINERS, np.generic))
    return is_plain or variable.has(Trait.MOVING)


def _is_plain_state(variable: Variable) -> bool:
    return _has_values(variable) or _can_reset(variable)


def _count_parts(module: nn.Module) -> list[int]:
    """The number of hooks of each submodule."""
    return [len(list_users_hooks(part)) for _, part in named_owners(module)]


def _copy_container(value: Any) -> Any:
    return copy(value) if isinstance(value, CONTAINERS) else value


def _find_other_axis(first: Sequence[int], second: Sequence[int]) -> int:
    return next((axis for axis, sizes in enumerate(zip(first, second, strict=False)) if len(set(sizes)) > 1), 0)


def _halve_inputs(batch: Batch) -> Batch:
    with torch.enable_grad():  # which keeps `requires_grad`
        x = map_tensors(batch.x, lambda tensor: tensor / 2 if tensor.is_floating_point() else tensor)
    return Batch(x, batch.y, batch.samples)
