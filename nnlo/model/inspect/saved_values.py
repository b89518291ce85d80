"""The parts of a `Snapshot` that a device can put back by a flag of its own, so that the host need not wait."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from copy import copy
from operator import is_
from typing import Any

import torch
from torch import Tensor

from nnlo.model.inspect.variables import Trait, Variable, is_array
from nnlo.model.inspect.walker import MOST_ELEMENTS, refill
from nnlo.tensors.flat import FlatModel
from nnlo.torch_compat import copy_all, own_buffers, own_parameters

#: Only these very classes are copied and refilled: a subclass may change the keys or the items that it is given.
MUTABLE = (list, set, deque, dict, OrderedDict, defaultdict, Counter)


class SavedBuffers:
    """A copy of the buffers that messages carry, which each `save` renews in the same memory.

    With `has_counters`, that includes the integer ones; those that a `NormTracker` can put back, only with
    `has_norm_counts`.
    """

    def __init__(self, flat: FlatModel, has_counters: bool, has_norm_counts: bool = False) -> None:
        self._flat = flat
        self._floats = flat.buffers.clone()
        self._places: dict[tuple[Any, ...], list[tuple[Any, str]]] = defaultdict(list)  # one kernel copies each group
        for owner, name in flat.list_counter_places(has_norm_counts) if has_counters else ():
            table = own_parameters(owner) if name in own_parameters(owner) else own_buffers(owner)
            if is_array(counter := table[name]):
                self._places[counter.shape, counter.dtype, counter.device].append((table, name))
        self._counters: list[Tensor | None] = []

    def __bool__(self) -> bool:
        return bool(self._places or self._floats.numel())

    def save(self) -> None:
        if self._floats.numel():
            self._floats.copy_(self._flat.buffers)
        self._counters = [torch.stack(group) if group else None for group in self._list_counters()]

    def restore(self) -> None:
        self._flat.gather_float_buffers()
        self._flat.buffers.copy_(self._floats)
        for group, saved in self._pair_counters():
            copy_all(group, saved.unbind())

    def restore_unless(self, flag: Tensor) -> None:
        if self._floats.numel():
            torch.where(flag, self._flat.buffers, self._floats, out=self._flat.buffers)
        for group, saved in self._pair_counters():
            copy_all(group, torch.where(flag.to(saved.device), torch.stack(group), saved).unbind())

    def _list_counters(self) -> Iterator[list[Tensor]]:
        """A step may assign a new tensor to a buffer, and one of another shape is not exchanged."""
        for (shape, *_), places in self._places.items():
            counters = [table[name] for table, name in places]
            yield [counter for counter in counters if counter is not None and counter.shape == shape]

    def _pair_counters(self) -> Iterator[tuple[list[Tensor], Tensor]]:
        for group, saved in zip(self._list_counters(), self._counters, strict=False):
            if saved is not None and len(saved) == len(group):
                yield [counter.data for counter in group], saved


class SavedVariable:
    """What a variable has referred to, and the items of that."""

    def __init__(self, variable: Variable) -> None:
        self._variable = variable
        self.value = value = variable.value
        self._length: int | None = None
        self._contents: list[tuple[Any, Any]] = []
        if type(value) is list and variable.has(Trait.GROWING) and not variable.has(Trait.READ):
            self._length = len(value)  # a log, which only grows
        elif type(value) in MUTABLE and (len(value) <= MOST_ELEMENTS or variable.has(Trait.READ)):
            inner = [item for item in value.values() if type(item) in MUTABLE] if isinstance(value, dict) else []
            self._contents = [(container, copy(container)) for container in (value, *inner)]

    def restore(self) -> None:
        self._variable.assign(self.value)
        if self._length is not None:
            del self.value[self._length :]
        for container, content in self._contents:
            restore_content(container, content)

    def prepare_choice(self) -> Callable[[Tensor], None] | None:
        """Return a function that restores unless a flag is true, on the device; None if that cannot do it."""
        old, new = self.value, self._variable.value
        if new is old:
            is_same = self._length is None or self._length == len(old)
            return _ignore if is_same and all(_has_content(*pair) for pair in self._contents) else None
        if type(old) is type(new) is Tensor and _is_alike(old, new) and not new.is_cpu:
            return lambda flag: self._variable.assign(torch.where(flag, new, old))
        return None


class Copies:
    """The values of tensors with the same shape, type and device. A device needs one kernel for them all."""

    def __init__(self, tensors: list[Tensor]) -> None:
        self._tensors = tensors
        self._memory = [tensor.data for tensor in tensors]  # whose writes autograd does not see
        self._values = torch.stack(self._memory)

    def restore(self) -> None:
        for tensor, memory in zip(self._tensors, self._memory, strict=True):
            if tensor.data_ptr() != memory.data_ptr() or tensor.shape != memory.shape:
                tensor.data = memory
        copy_all(self._memory, self._values.unbind())

    def prepare_choice(self) -> Callable[[Tensor], None] | None:
        """As that of `SavedVariable`."""
        now = [tensor.data for tensor in self._tensors]
        if self._values.is_cpu or not all(_is_alike(one, self._memory[0]) for one in now):
            return None
        return lambda flag: copy_all(now, torch.where(flag, torch.stack(now), self._values).unbind())


def _ignore(flag: Tensor) -> None:
    """The choice for a variable that has not changed."""


def _is_alike(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)


def _has_content(container: Any, content: Any) -> bool:
    is_same = len(container) == len(content) and all(map(is_, container, content))
    return is_same and (not isinstance(container, dict) or all(map(is_, container.values(), content.values())))


def restore_content(container: Any, content: Any) -> None:
    if not _has_content(container, content):  # a loader's thread may be reading shared settings
        refill(container, content)
