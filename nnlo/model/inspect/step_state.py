"""The list of what a step changes beside the weights, and which of it each kind of snapshot and message holds.

The set-up makes the list (`manager/setup/variables/`), and all ranks agree on it. A variable *is needed* if a loss may
depend on it. Others, such as logs and timers, are put back only where a step is repeated.

| for | the variables |
| --- | --- |
| a repeated step | all, but for caches, stored activations and large logs |
| a skipped step | the tensors of the model and the loss, and the needed ones; counters and generators go on |
| each micro-batch | the needed ones that do not depend on the samples |
| a worker without samples | the needed ones that all workers have alike, and counters |
| a checkpoint | the needed ones; the model's attributes among them count as its extra state (`tensors/attributes.py`) |
| rank 0 | the same, without those that each worker has for itself |
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from nnlo.errors import TrainingError
from nnlo.logs import LOG
from nnlo.model.inspect.reachable import find_iterator, list_reachable
from nnlo.model.inspect.saved_values import MUTABLE
from nnlo.model.inspect.settings import AttributeTable, find_place
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.variables import (
    MISSING,
    Trait,
    Variable,
    find_variables,
    is_array,
    list_networks,
    list_trainable,
    list_variables,
)
from nnlo.model.inspect.walker import MOST_ELEMENTS, Member, is_users, refill
from nnlo.tensors.attributes import ATTRIBUTE_PREFIX, read_attributes
from nnlo.tensors.extra_state import DEVICE_MARK, Decoder, Encoder
from nnlo.tensors.loss_modules import LossTurn, Turn, is_of_loss
from nnlo.tensors.named import compute_spot_checksum, named_owners, named_tensors, saved_name
from nnlo.tensors.placement import deep_copy, device_of

#: The attribute in which a module may list those of its tensors, attributes and submodules that change in training.
DECLARATION = "changing_state"
#: In a `LocalState`: the variables that rank 0 needs too, and those that each worker has for itself.
SHARED_KEY = "nnlo.variables"
OWN_KEY = "nnlo.own_variables"
_CURE = "keep what the loss depends on in a buffer, or compute it from nnlo.get_worker_info().step"
#: Each step pays for saving these.
_MOST_NEAREST = 8
_Selection = Callable[[Trait], object]


def is_needed(traits: Trait) -> bool:
    """Whether a loss may depend on a variable."""
    is_gate = Trait.GATE in traits and Trait.INDEX not in traits
    return is_gate or bool(traits & (Trait.READ | Trait.NETWORK | Trait.TRAINABLE))


def is_alike(traits: Trait) -> bool:
    """Whether a variable changes in the same way for any batch."""
    return not traits & (Trait.SAMPLED | Trait.SIZED)


def is_counter(traits: Trait) -> bool:
    """Whether a variable is a number that goes on in the same way with each step."""
    return Trait.MOVING in traits and is_alike(traits) and not traits & (Trait.TENSOR | Trait.GROWING | Trait.GENERATOR)


def has_own_rows(traits: Trait) -> bool:
    """Whether a variable carries a state for each row of a batch, as that of a recurrent layer."""
    return Trait.ROWS | Trait.READ in traits and Trait.MIXED not in traits


def is_extra_state(traits: Trait) -> bool:
    """Whether a variable can go with the model's extra state."""
    return Trait.ATTRIBUTE in traits and not traits & (Trait.GENERATOR | Trait.GROWING)


def _is_repeated(traits: Trait) -> bool:
    if is_needed(traits):
        return True
    is_costly = Trait.BUFFER not in traits and (Trait.ROWS in traits or Trait.LARGE | Trait.WRITTEN in traits)
    return bool(traits & (Trait.MOVING | Trait.SAMPLED | Trait.UNSORTED)) and not is_costly


def _is_compared(traits: Trait) -> bool:
    has_no_counterpart = traits & (Trait.BUFFER | Trait.ROWS | Trait.GROWING | Trait.GENERATOR)
    return bool(traits & (Trait.READ | Trait.NETWORK)) and not has_no_counterpart


def _is_of_worker(traits: Trait) -> bool:
    return has_own_rows(traits) or bool(traits & (Trait.GENERATOR | Trait.TRAINABLE))


class StepState:
    """The variables that the step of one model changes.

    Attributes:
        roots: The objects from which the step's code is reached, by the first part of a variable's name.
        turn: Within it, the variables have the values of the model's rank.
        traits: Those of each variable in the list, by its name.
        draws_globally: Whether the step has been seen to draw from the global generator of NumPy or Python.
        repeated: The variables to put back before a step is computed once more.
        skipped: Those to put back if a step is not applied.
        counting: Those that a skipped step advances, and that are put back if its batch is computed again.
    """

    def __init__(
        self,
        module: nn.Module,
        roots: Mapping[str, Any] | None = None,
        list_models: Callable[[], Iterable[nn.Module]] = tuple,
        turn: LossTurn | None = None,
    ) -> None:
        self.module = module
        self.roots = roots or {}
        self._list_models = list_models
        self._own_turn = turn
        self.turn = turn or Turn()
        self.traits: dict[str, Trait] = {}
        self.draws_globally = False
        self.repeated: list[Variable] = []
        self.skipped: list[Variable] = []
        self.counting: list[Variable] = []
        self._variables: dict[str, Variable] = {}
        self._exchanged: Collection[str] = ()
        self._watched: list[tuple[Variable, object]] = []  # not seen to change yet, each with what would tell that
        self._first_rows: list[tuple[Variable, Any]] = []
        self._parts = 1

    def list_strangers(self) -> list[nn.Module]:
        """The submodules of the models that other virtual ranks train, which are no state of this rank."""
        own = set(self.module.modules())
        return [part for model in self._list_models() for part in model.modules() if part not in own]

    def list_members(self) -> list[Member]:
        """All that the step's code can reach now."""
        return list_reachable(self.roots, self.module, self.list_strangers()) if self.roots else []

    def list_variables(self) -> list[Variable]:
        """All variables that exist now, whether or not they change."""
        return list_variables(self.module, self.list_members())

    def select(self, is_chosen: _Selection) -> list[Variable]:
        """The variables in the list whose traits are chosen."""
        return [variable for variable in self._variables.values() if is_chosen(variable.traits)]

    # Making the list.

    def follow(self, traits: Mapping[str, Trait]) -> None:
        """Add the variables with these names, unless the list has them."""
        self.traits = {**traits, **self.traits}
        self.find_new()

    def find_new(self) -> None:
        """Look for the listed variables that have not been found yet, since a step creates the object that has them."""
        if missing := {name: traits for name, traits in self.traits.items() if name not in self._variables}:
            self._variables |= find_variables(self.module, self.list_members(), missing)
            self._sort()

    def _sort(self) -> None:
        unsent = [one for one in self.select(_is_repeated) if one.name not in self._exchanged or one.has(Trait.RESIZED)]
        sums = {id(one.table) for one in unsent if Trait.READ | Trait.TENSOR in one.traits and not is_alike(one.traits)}

        def is_skipped(variable: Variable) -> bool:
            if is_counter(variable.traits):  # which may be what a sum is divided by
                return variable.has(Trait.READ) and variable.has(Trait.ATTRIBUTE) and id(variable.table) in sums
            is_own_tensor = variable.has(Trait.TENSOR) and variable.has(Trait.ATTRIBUTE | Trait.BUFFER)
            if is_own_tensor and not variable.has(Trait.UNSORTED):  # else it may be a cache, which has grown
                return True
            return variable.has(Trait.READ | Trait.NETWORK) and not variable.has(Trait.GENERATOR)

        self.repeated = unsent
        self.skipped = list(filter(is_skipped, unsent))
        self.counting = [one for one in unsent if is_needed(one.traits) and not is_skipped(one)]

    def begin(self, exchanged: Collection[str], parts: int) -> None:
        """Call this before the training, and before a checkpoint is loaded.

        Args:
            exchanged: The buffers that messages carry, which the engine saves.
            parts: The number of parts in which a batch is computed.
        """
        self._exchanged = exchanged
        self._parts = parts
        self._sort()
        self._first_rows = [(variable, variable.value) for variable in self.select(has_own_rows)]
        of_model = set(named_tensors(self.module).values())
        others = [one for one in list_networks(self.list_members()) if one.value not in of_model]
        unseen = [one for one in (*others, *list_trainable(self.module)) if one.name not in self.traits]
        self._watched = [(variable, _describe_watched(variable)) for variable in unseen]
        if self._own_turn:  # virtual ranks have their own models, but share the user's functions
            for variable in self.select(is_needed):
                if not variable.has(Trait.ATTRIBUTE | Trait.BUFFER | Trait.TRAINABLE):
                    _separate(variable, self._own_turn)

    def _find_late_changes(self) -> None:
        """Add the networks and the `requires_grad` that have first changed during the training."""
        self.find_new()
        for variable, first in self._watched:
            if variable.name not in self._variables and _describe_watched(variable) != first:
                self.traits[variable.name] = variable.traits
                self._variables[variable.name] = variable

    # Snapshots and trials.

    def list_for_micro_batches(self, calls_gather: bool) -> list[Variable]:
        """The variables that each micro-batch gets as they were before the batch."""
        needed = [one for one in self.repeated if is_needed(one.traits) and not one.has(Trait.BUFFER)]
        return [one for one in needed if is_alike(one.traits) or (calls_gather and not _is_of_worker(one.traits))]

    @cached_property
    def nearest(self) -> tuple[list[dict[Any, Any]], list[Variable]]:
        """The nearest small dicts and attributes, and the numbers among the variables of the nearest functions.

        No trial has seen the first step of a new form of the loss, in which the step may begin to count there.
        """
        tables, numbers = [], []
        for path, owner, key, value, writer in sorted(self.list_members(), key=lambda member: member.path.count(".")):
            if writer:
                continue
            if type(value) is dict and len(value) <= MOST_ELEMENTS:
                tables.append(value)
            elif is_users(type(value).__module__) and type(getattr(value, "__dict__", None)) is dict:
                tables.append(vars(value))
            elif type(value) in (bool, int, float) and inspect.isroutine(owner):
                numbers.append(Variable(path, *find_place(owner, key)))
        return tables[:_MOST_NEAREST], numbers[: 2 * _MOST_NEAREST]

    def save_for_validation(self, with_models: bool = False) -> Snapshot:
        """The needed variables of the step, which a validation that runs the same step must not advance.

        Those that the model reaches count only `with_models`: a plain loop's validation changes them too.
        """
        chosen = self.select(lambda traits: is_needed(traits) and not traits & (Trait.ATTRIBUTE | Trait.BUFFER))
        return Snapshot().add_variables(one for one in chosen if with_models or not one.name.startswith("model."))

    def read_compared(self) -> dict[str, Any]:
        """The values that each part of a batch has to leave as the whole batch does, since no mean is taken."""
        names = {name: traits for name, traits in self.traits.items() if _is_compared(traits)}
        found = self._variables
        if names.keys() - found.keys():  # the pass has created the object that has them
            found = find_variables(self.module, self.list_members(), names)
        followed = {key.removeprefix(ATTRIBUTE_PREFIX): value for key, value in read_attributes(self.module).items()}
        late = {name: value for name, value in followed.items() if not self.is_sorted(name)}
        return late | {name: found[name].value for name in names if name in found}

    def is_sorted(self, name: str) -> bool:
        """Whether the set-up has found out how the variable of this name changes."""
        return Trait.UNSORTED not in self.traits.get(name, Trait.UNSORTED)

    def is_log(self, buffer: str) -> bool:
        """Whether the buffer of this name is one of a loss, and nothing reads what it keeps of the samples."""
        traits = self.traits.get(buffer, Trait.NONE)
        return is_of_loss(buffer) and not is_alike(traits) and Trait.READ not in traits

    def forget_rows(self) -> None:
        """Give the variables that carry the rows of the last batch their values from before the training."""
        for variable, first in self._first_rows:
            variable.assign(first)

    def refuse_other_rows(self) -> None:
        """Raise TrainingError if a batch is about to be computed whole, while each worker holds rows of a state."""
        if self._parts > 1 and self._first_rows:
            variable, _ = self._first_rows[0]
            raise TrainingError(
                f"one worker has to compute this batch whole, but each has its own rows of '{variable.name}': to "
                f"compute all batches whole, {describe_declaration(self.module, variable)}"
            )

    # Messages and checkpoints.

    @property
    def has_shared(self) -> bool:
        """Whether `encode_shared` gives anything already."""
        return bool(self._select_shared())

    @property
    def watches_networks(self) -> bool:
        return any(variable.has(Trait.NETWORK) for variable, _ in self._watched)

    def _select_shared(self) -> list[Variable]:
        needed = self.select(lambda traits: is_needed(traits) and not _is_of_worker(traits))
        return [one for one in needed if not (is_extra_state(one.traits) or one.has(Trait.BUFFER))]

    def encode_shared(self) -> dict[str, Any]:
        """What rank 0 needs beside the model's extra state, under `SHARED_KEY`; empty if that is nothing."""
        self._find_late_changes()
        variables = self._select_shared()
        return {SHARED_KEY: _encode(variables)} if variables else {}

    def encode_own(self) -> dict[str, Any]:
        """After `encode_shared`, what else a worker needs to resume, under `OWN_KEY`; empty if that is nothing."""
        variables = self.select(lambda traits: is_needed(traits) and _is_of_worker(traits))
        return {OWN_KEY: _encode(variables) | {"parts": self._parts}} if variables else {}

    def list_for_idle(self) -> list[Variable]:
        """The variables that a worker without samples takes from another."""

        def is_chosen(traits: Trait) -> bool:
            if is_counter(traits) and not is_needed(traits):  # virtual ranks count in the same variable of a function
                return Trait.INDEX not in traits and (Trait.ATTRIBUTE in traits or not self._own_turn)
            is_unequal = has_own_rows(traits) or (Trait.GENERATOR in traits and not is_alike(traits))
            return is_needed(traits) and not (is_unequal or Trait.BUFFER in traits)

        return self.select(is_chosen)

    def encode_for_idle(self, looks_for_changes: bool = True) -> dict[str, Any]:
        """The variables of `list_for_idle`, for `load`. To look for changes in other networks waits for a device."""
        if looks_for_changes:
            self._find_late_changes()
        return {SHARED_KEY: _encode(self.list_for_idle())}

    def load(self, state: Mapping[str, Any], warns: bool = False) -> None:
        """Give the variables what a `state` has under the two keys; with `warns`, say which ones that fails for."""
        lost: list[str] = []
        for encoded in (state[key] for key in (SHARED_KEY, OWN_KEY) if key in state):
            lost += [*encoded["omitted"], *self._load(encoded)]
        if warns and lost:
            names = ", ".join(f"'{name}'" for name in lost[:3]) + (f" and {len(lost) - 3} more" if lost[3:] else "")
            LOG.warning("restore: the loss depends on %s, which cannot be restored, and begins anew: %s", names, _CURE)

    def _load(self, encoded: Mapping[str, Any]) -> list[str]:
        """Load a result of `_encode`; returns the names of the variables that keep their values."""
        device = device_of(self.module)
        tensors = {
            name: one.to(device) if name.endswith(DEVICE_MARK) else one for name, one in encoded["tensors"].items()
        }
        traits = {name: _read_traits(names) for name, (names, _) in encoded["nodes"].items()}
        unknown = {name: one for name, one in traits.items() if name not in self._variables}
        others = find_variables(self.module, self.list_members(), unknown) if unknown else {}
        found = self._variables | {name: one for name, one in others.items() if one.value is not MISSING}
        lost = []
        for name, (_, node) in encoded["nodes"].items():
            has_other_rows = has_own_rows(traits[name]) and encoded.get("parts", self._parts) != self._parts
            if has_other_rows:
                self.forget_rows()
            if has_other_rows or name not in found or not _write(found[name], node, tensors):
                lost.append(name)
        return lost

    def warn_of_iterator(self) -> None:
        """On a resume, say if the step takes items from an iterator, which no checkpoint can hold."""
        if iterator := find_iterator(self.list_members()):
            LOG.warning(
                "restore: the iterator %s cannot be restored, and begins anew, as do the step's other variables: put "
                "its items into the batches, and %s",
                iterator,
                _CURE,
            )


def describe_declaration(module: nn.Module, variable: Variable) -> str:
    """What the user has to write so that training counts as depending on a variable."""
    if not variable.has(Trait.ATTRIBUTE | Trait.BUFFER):
        return f"keep it in an attribute of the model, and list that in its attribute {DECLARATION}"
    # The attribute may lie in an object of a module, such as a meter.
    prefixes = [f"{saved_name(path)}." for path, _ in named_owners(module)]
    prefix = max(filter(variable.name.startswith, prefixes), key=len, default="")
    return f'give the module that has it the attribute {DECLARATION} = ["{variable.name.removeprefix(prefix)}"]'


def _describe_watched(variable: Variable) -> object:
    value = variable.value
    return compute_spot_checksum(value) if is_array(value) else value is True


def _separate(variable: Variable, turn: LossTurn) -> None:
    if not variable.has(Trait.NETWORK):
        turn.separate(_OneValue(variable), "", lambda value: value if value is MISSING else deep_copy(value))
    elif is_array(variable.value):
        turn.separate(AttributeTable(variable.value), "data", Tensor.clone)


class _OneValue:
    """A variable, which may not exist yet, as a table. A container stays the same object, with other items."""

    def __init__(self, variable: Variable) -> None:
        self._variable = variable

    def __getitem__(self, _: str) -> Any:
        value = self._variable.value
        return copy(value) if type(value) in MUTABLE else value

    def __setitem__(self, _: str, value: Any) -> None:
        own = self._variable.value
        if type(own) in MUTABLE and type(own) is type(value):
            refill(own, value)
        else:
            self._variable.assign(value)


#: The traits that loading needs. Checkpoints have their names.
_STORED_TRAITS = (Trait.ATTRIBUTE, Trait.NETWORK, Trait.WRITTEN, Trait.ROWS, Trait.READ, Trait.MIXED)


def _read_traits(names: Iterable[str]) -> Trait:
    return Trait(sum(Trait[name].value for name in names))


def _encode(variables: Sequence[Variable]) -> dict[str, Any]:
    """The values as plain values and tensors. The keys are part of the checkpoints' format."""
    encoder = Encoder(marks_devices=True)
    nodes = {}
    omitted = []
    for variable in variables:
        if variable.value is not MISSING:
            encoder.omitted.clear()
            node = encoder.encode(variable.read())
            if encoder.omitted:
                omitted.append(variable.name)
            else:
                nodes[variable.name] = [[trait.name for trait in _STORED_TRAITS if trait in variable.traits], node]
    return {"nodes": nodes, "tensors": encoder.tensors, "omitted": omitted}


def _write(variable: Variable, node: Any, tensors: Mapping[str, Tensor]) -> bool:
    """Give a variable an encoded value; returns False if the program has another kind of value there now."""
    with suppress(ValueError, TypeError, RuntimeError):
        variable.write(Decoder(tensors).decode(node, None if variable.value is MISSING else variable.read()))
        return True
    return False


_LINKED: dict[nn.Module, StepState] = {}


def get_step_state(model: nn.Module) -> StepState:
    """The state that is linked to a model. Outside `fit` and `evaluate`, it reaches nothing."""
    return _LINKED.get(model) or StepState(model)


@contextmanager
def link_step_state(state: StepState) -> Iterator[None]:
    """A context in which all probes of the model, and its `LocalState`, include the step's variables."""
    if state.module in _LINKED:  # a callback evaluates the model that is being trained
        yield
        return
    _LINKED[state.module] = state
    try:
        yield
    finally:
        del _LINKED[state.module]
