"""The places in which a step can keep something for the next one, beside the weights and the exchanged buffers."""

from __future__ import annotations

import inspect
import zlib
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Flag, auto
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.adapter import adapter_of, is_keras
from nnlo.model.inspect.attributes import list_attributes, list_holders, list_plain_tensors
from nnlo.model.inspect.generators import get_state, is_generator, set_state
from nnlo.model.inspect.reachable import select_values
from nnlo.model.inspect.saved_tensors import LARGE, find_storage, has_escaped, read_version
from nnlo.model.inspect.settings import AttributeTable, find_place
from nnlo.model.inspect.walker import (
    CONTAINERS,
    MOST_ELEMENTS,
    MOST_ITEMS,
    SCALARS,
    Member,
    is_metric,
    iterate_items,
    refill,
)
from nnlo.tensors.attributes import find_attribute
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.module_state import describe_entry
from nnlo.tensors.named import compute_checksum, name_parameters, named_owners, named_tensors, saved_name
from nnlo.torch_compat import own_buffers, own_parameters

#: The value of a variable that does not exist.
MISSING: Any = object()
#: NumPy counts no writes, so an array up to this size is read to see one.
_MOST_READ_BYTES = 16 << 20
_MOST_LEVELS = 3


class Trait(Flag):
    """Where a variable lies, what steps do to it, and what depends on it."""

    NONE = 0

    ATTRIBUTE = auto()  # a plain attribute of the model or of a loss module
    BUFFER = auto()  # a buffer of a loss module, or one of the model that changes its shape
    NETWORK = auto()  # a parameter or a buffer of another network, such as a teacher
    TRAINABLE = auto()  # the `requires_grad` of one of the model's parameters
    METRIC = auto()  # an attribute of a torchmetrics object

    UNSORTED = auto()  # a step has changed it, and no further pass has shown how
    TENSOR = auto()  # it holds tensors or arrays
    GENERATOR = auto()  # it is a random generator
    TEXT = auto()  # it is a string
    LARGE = auto()  # one of its tensors is
    RESIZED = auto()  # it is a buffer that no longer fits its place in a message
    WRITTEN = auto()  # its tensors change in place
    MOVING = auto()  # each step changes it again, also on the same batch
    GROWING = auto()  # it is a container that gets longer
    SAMPLED = auto()  # other samples leave other values
    SIZED = auto()  # another number of samples does
    ROWS = auto()  # its shape follows the batch
    METER = auto()  # it is a single number that each step adds to

    READ = auto()  # a later loss, gradient or output depends on it
    CARRIED = auto()  # its next value depends on its present one
    MIXED = auto()  # it has `ROWS`, but these do not belong to the same rows of the next batch
    GATE = auto()  # it counts, and is compared, so that a loss may come to depend on it
    INDEX = auto()  # it counts, and the step fails unless a list has grown with it


class Variable(NamedTuple):
    """An attribute, an item of a dict, a global variable or one of a closure: `table[key]`.

    The `name` of an attribute or a buffer is its path in the model. That of any other variable is the path by which
    the step's code reaches it, such as "step.warm_up.steps".
    """

    name: str
    table: Any
    key: Any
    traits: Trait = Trait.NONE

    def has(self, traits: Trait) -> bool:
        """Whether it has any of these."""
        return bool(self.traits._value_ & traits._value_)  # five times as fast as a flag's own `&`

    @property
    def value(self) -> Any:
        try:
            return self.table[self.key]
        except KeyError:
            return MISSING

    def assign(self, value: Any) -> None:
        """Make the variable refer to `value`."""
        if value is MISSING:
            if self.value is not MISSING:
                del self.table[self.key]
        elif self.value is not value:
            self.table[self.key] = value

    def read(self) -> Any:
        """The value as an `Encoder` takes it."""
        value = self.value
        if is_generator(value):
            return get_state(value)
        return list(value) if isinstance(value, deque) else value

    def write(self, value: Any) -> None:
        """Give the variable a result of `read`. What other variables may refer to as well is changed in place."""
        own = self.value
        if is_generator(own):
            set_state(own, value)
            return
        if self.has(Trait.WRITTEN | Trait.NETWORK | Trait.BUFFER) and _copy_arrays(own, value):
            return
        if isinstance(own, nn.Parameter):
            raise ValueError(f"'{self.name}' has another shape")
        if isinstance(own, (list, deque, set, dict)) and isinstance(value, CONTAINERS):
            refill(own, value)
        else:
            self.assign(value)

    def describe(self) -> Any:
        """A value that is equal for equal contents. This reads all of them."""
        return None if self.value is MISSING else describe_entry(self.read())


def is_models_buffer(name: str, traits: Trait) -> bool:
    """Whether a variable is one of the model's own buffers, which messages carry as long as it keeps its shape."""
    return Trait.BUFFER in traits and not is_of_loss(name)


def list_leaves(value: Any, most: int = MOST_ITEMS, levels: int = _MOST_LEVELS) -> list[Any]:
    """The value, or what lies in its containers: of a long one, the last `most` items."""
    if not (levels and isinstance(value, CONTAINERS)):
        return [value]
    items = deque(iterate_items(value), most)
    inner = (item[1] if isinstance(value, dict) else item for item in items)
    return [leaf for item in inner for leaf in list_leaves(item, most, levels - 1)]


def map_leaves(value: Any, convert: Callable[[Any], Any], levels: int = _MOST_LEVELS) -> Any:
    """A copy of the value's containers with converted leaves."""
    inner = partial(map_leaves, convert=convert, levels=levels - 1)
    if levels and isinstance(value, dict):
        return {key: inner(item) for key, item in value.items()}
    if levels and isinstance(value, (list, deque)):
        return list(map(inner, value))
    if levels and isinstance(value, tuple):
        return getattr(value, "_make", tuple)(map(inner, value))
    return convert(value)


def is_array(value: Any) -> bool:
    """Whether a value is a dense tensor that has values, or a NumPy array of numbers."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    if type(value) not in (Tensor, nn.Parameter) or is_lazy(value) or has_escaped(value):
        return False
    return value.layout is torch.strided and not (value.is_meta or value.is_nested or value.is_quantized)


def list_arrays(value: Any) -> list[Any]:
    """The tensors and arrays in a value. Parameters in a container belong to some network, and do not count."""
    leaves = filter(is_array, list_leaves(value))
    return [leaf for leaf in leaves if leaf is value or not isinstance(leaf, nn.Parameter)]


def _copy_arrays(own: Any, value: Any) -> bool:
    """Copy `value` into the tensors and arrays of `own`, if it has only such, of the same shapes."""
    targets, sources = list_leaves(own), list_leaves(value)
    if len(targets) != len(sources) or len(targets) >= MOST_ITEMS or not all(map(is_array, (*targets, *sources))):
        return False
    pairs = list(zip(targets, sources, strict=True))
    if any((target.shape, target.dtype) != (source.shape, source.dtype) for target, source in pairs):
        return False
    for target, source in pairs:
        if isinstance(target, Tensor):
            target.data.copy_(source)
        else:
            np.copyto(target, source)
    return True


def guess_traits(value: Any) -> Trait:
    """The traits with which a snapshot holds all of a value, if it is not known how steps change that."""
    if list_arrays(value):
        is_large = any(np.prod(array.shape) >= LARGE for array in list_arrays(value))
        return Trait.UNSORTED | Trait.TENSOR | Trait.WRITTEN | (Trait.LARGE if is_large else Trait.NONE)
    if isinstance(value, str):
        return Trait.UNSORTED | Trait.TEXT
    if is_generator(value):
        return Trait.UNSORTED | Trait.GENERATOR
    return Trait.UNSORTED | Trait.GROWING if type(value) is list and len(value) > MOST_ELEMENTS else Trait.UNSORTED


def mark_array(array: Any) -> tuple[int, int]:
    """A value that differs after a write. One through `.data` leaves the version as it is, so small ones are read."""
    if isinstance(array, np.ndarray):
        return 0, zlib.crc32(array.tobytes()) if array.nbytes <= _MOST_READ_BYTES else 0
    return read_version(array), compute_checksum(array) if array.numel() < LARGE else 0


class Marks:
    """What tells later which variables have changed, at little cost."""

    def __init__(self, variables: Sequence[Variable]) -> None:
        self._leaves = [list_leaves(one.value, MOST_ELEMENTS) for one in variables]  # so that no address is used again
        self._marks = {variable.name: _mark(variable) for variable in variables}

    def find_changed(self, variables: Sequence[Variable], written: Container[Tensor] = frozenset()) -> list[Variable]:
        """Those of the present `variables` that are new, or have other values, with the traits that show at once.

        Of the parameters of other networks, these are the ones that are known to be `written`.
        """
        changed = []
        for variable in variables:
            is_written = variable.has(Trait.NETWORK) and is_array(variable.value) and variable.value in written
            if is_written or _mark(variable) != self._marks.get(variable.name, []):
                is_resized = is_models_buffer(variable.name, variable.traits)
                traits = guess_traits(variable.value) | (Trait.RESIZED if is_resized else Trait.NONE)
                changed.append(variable._replace(traits=variable.traits | traits))
        return changed


def _mark(variable: Variable) -> list[Any]:
    value = variable.value
    if type(value) in SCALARS:
        return [] if value is None and variable.has(Trait.BUFFER) else [repr(value)]
    if value is MISSING or isinstance(value, nn.Parameter):
        return []
    if is_models_buffer(variable.name, variable.traits):
        return [value.shape] if is_array(value) else []
    length = len(value) if isinstance(value, CONTAINERS) else None
    return [length, *map(_mark_leaf, list_leaves(value, MOST_ELEMENTS))]


def _mark_leaf(leaf: Any) -> Any:
    if type(leaf) in SCALARS or isinstance(leaf, np.generic):
        return repr(leaf)
    if is_generator(leaf):
        return describe_entry(get_state(leaf))
    if isinstance(leaf, Tensor) and not isinstance(leaf, nn.Parameter):
        return (find_storage(leaf), mark_array(leaf)) if is_array(leaf) else None
    return id(leaf), is_array(leaf) and not isinstance(leaf, Tensor) and mark_array(leaf)


def list_variables(module: nn.Module, members: Sequence[Member]) -> list[Variable]:
    """The variables of the model and of its loss modules, and those among the `members` that its step can reach."""
    own = [*list_trainable(module), *_list_buffers(module), *list_attribute_variables(module)]
    wholes = {id(variable.value) for variable in own if isinstance(variable.value, dict)}
    reached = [variable for variable in _list_reached(members) if id(variable.table) not in wholes]
    of_model = {tensor for name, tensor in named_tensors(module).items() if not is_of_loss(name)}
    places: dict[tuple[int, Any], Variable] = {}
    for variable in (*own, *reached):
        table = variable.table.owner if isinstance(variable.table, AttributeTable) else variable.table
        is_alias = isinstance(variable.value, Tensor) and variable.value in of_model
        if variable.has(Trait.BUFFER) or not is_alias:
            places.setdefault((id(table), variable.key), variable)
    return list(places.values())


def find_variables(module: nn.Module, members: Sequence[Member], traits: Mapping[str, Trait]) -> dict[str, Variable]:
    """The variables with these names and `traits`. One need not exist yet, but the object that is to have it must."""
    listed = {variable.name: variable for variable in list_variables(module, members)}
    values = {member.path: member.value for member in members}
    found = {}
    for name, own in traits.items():
        path, _, key = name.rpartition(".")
        with suppress(KeyError, TypeError):
            if name in listed:
                found[name] = listed[name]._replace(traits=own)
            elif Trait.ATTRIBUTE in own:
                found[name] = Variable(name, *find_attribute(module, name), own)
            elif inspect.isfunction(owner := values[path]) and name not in values:
                found[name] = Variable(name, vars(owner), key, own)
            elif not own & (Trait.NETWORK | Trait.BUFFER) and (isinstance(owner, dict) or _is_scope(owner)):
                found[name] = Variable(name, *find_place(owner, key), own)
    return found


def _list_buffers(module: nn.Module) -> Iterator[Variable]:
    for path, owner in named_owners(module):
        buffers = own_buffers(owner)
        for name in buffers if isinstance(buffers, dict) else ():
            yield Variable(saved_name(f"{path}.{name}".lstrip(".")), buffers, name, Trait.BUFFER)


def list_attribute_variables(module: nn.Module) -> Iterator[Variable]:
    """The plain attributes of the model and of its loss modules."""
    for path, holder in () if adapter_of(module).is_keras else list_holders(module):  # Keras keeps state in variables
        traits = Trait.METRIC if is_metric(holder) else Trait.ATTRIBUTE
        for name, value in list_attributes(holder).items():
            if list_plain_tensors(value) or not _has_named_items(value):
                yield Variable(f"{path}.{name}".lstrip("."), vars(holder), name, traits)


def list_trainable(module: nn.Module) -> Iterator[Variable]:
    """The `requires_grad` of each parameter."""
    for name, parameter in name_parameters(module).items():
        yield Variable(f"{name}.requires_grad", AttributeTable(parameter), "requires_grad", Trait.TRAINABLE)


def list_networks(members: Sequence[Member]) -> list[Variable]:
    """The parameters and buffers among the `members`, which belong to other networks than the model."""
    tensors = [member for member in members if isinstance(member.value, Tensor)]
    return [variable for variable in _list_reached(tensors) if variable.has(Trait.NETWORK)]


def _list_reached(members: Sequence[Member]) -> Iterator[Variable]:
    for path, owner, key, value, _ in select_values(members):
        if isinstance(value, nn.Module):
            continue
        if isinstance(owner, tuple) and isinstance(value, (list, deque, set)):  # which can change only in place
            yield Variable(path, {key: value}, key)
        if not _is_scope(owner) or _has_named_items(value) or (callable(value) and not is_generator(value)):
            continue
        if isinstance(owner, nn.Module) and key not in vars(owner):
            for table in (own_parameters(owner), own_buffers(owner)):
                if isinstance(table, dict) and key in table:
                    yield Variable(path, table, key, Trait.NETWORK)
            continue
        traits = Trait.NETWORK if isinstance(value, nn.Parameter) else Trait.NONE
        with suppress(TypeError):  # an object without a dict
            yield Variable(path, *find_place(owner, key), Trait.METRIC if is_metric(owner) else traits)


def _is_scope(owner: Any) -> bool:
    """Whether each member of `owner` is a variable. Most containers count as one value."""
    if isinstance(owner, CONTAINERS):
        return _has_named_items(owner)
    if isinstance(owner, (FunctionType, MethodType, ModuleType, type)):
        return True
    return not (owner is None or isinstance(owner, partial) or is_keras(owner, "Layer") or is_keras(owner, "Variable"))


def _has_named_items(value: Any) -> bool:
    """Whether a value is a dict that stands for several variables. One with only tensors is a single state."""
    if not isinstance(value, dict) or not 0 < len(value) <= MOST_ELEMENTS:
        return False
    has_names = all(type(key) is str for key, _ in iterate_items(value))
    return has_names and len(list_plain_tensors(value)) < len(value)
