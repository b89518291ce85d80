"""Keeps a trial from leaving a trace in arrays that are too large or too many to be copied.

A tensor is copied only before a write. NumPy announces no write, so its arrays are read-only during a pass, and a step
that writes to one fails. Writes within TorchScript, an extension or a backward hook are not seen, nor is `np.add.at`,
which ignores that an array is read-only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.model.inspect.saved_tensors import SavedTensor, WriteRecorder, find_storage
from nnlo.model.inspect.settings import assign_setting
from nnlo.model.inspect.walker import MOST_ELEMENTS, MOST_ITEMS, SCALARS, Member, count_items, is_users, iterate_items

#: The smallest arrays are copied, up to this size in all. The others get a `WriteGuard`.
_MOST_BYTES = 256 << 20


def _can_lock(array: np.ndarray[Any, Any]) -> bool:
    """Return whether NumPy would make a writable array writable again. It refuses that for the memory of a tensor."""
    try:
        array.flags.writeable = True
    except ValueError:
        return False
    return True


class WriteGuard:
    """Guards arrays and tensors during the passes of a trial.

    Args:
        tensors: Dense tensors, whose writes are undone.
        arrays: Writable arrays that NumPy would make writable again.
        places: Other writable arrays, as (owner, key, array). A read-only view takes the place of each during a pass.
        of_model: The tensors that the model's `SavedState` restores, and that are therefore left alone.
    """

    def __init__(
        self,
        tensors: Iterable[Tensor],
        arrays: Sequence[np.ndarray[Any, Any]],
        places: Sequence[tuple[Any, Any, np.ndarray[Any, Any]]],
        of_model: Iterable[Tensor],
    ) -> None:
        self.storages = set(map(find_storage, tensors))
        self._of_model = {find_storage(tensor) for tensor in of_model if _count_bytes(tensor)}
        # A view can be made writable only after its base.
        self._arrays = sorted(arrays, key=_count_bases)
        self._places = places

    def __contains__(self, tensor: object) -> bool:
        """Whether a write to `tensor` has to be undone. One from `torch.from_numpy` may be a view of a locked array."""
        if not (isinstance(tensor, Tensor) and tensor.layout is torch.strided):
            return False
        storage = tensor.untyped_storage()
        may_be_array = bool(self._arrays or self._places) and not storage.resizable()
        return (may_be_array or storage.data_ptr() in self.storages) and storage.data_ptr() not in self._of_model

    @contextmanager
    def undoing(self, locks_arrays: bool = True) -> Iterator[None]:
        """A context for one pass, after which the tensors are as before, and with `locks_arrays` the arrays too."""
        arrays, places = (self._arrays, self._places) if locks_arrays else ((), ())
        with ExitStack() as undo:
            undo.callback(_set_writable, arrays, True)
            _set_writable(arrays, False)
            for owner, key, array in places:
                view = array.view()
                view.flags.writeable = False
                undo.callback(assign_setting, owner, key, None, array)
                assign_setting(owner, key, None, view)
            if self.storages or self._arrays or self._places:
                undo.enter_context(_CopyBeforeWrite(self, undo.enter_context(ExitStack())))
            yield


class _CopyBeforeWrite(WriteRecorder):
    """Copies just the view that is written to, and has `undo` put it back. The last copy goes back first."""

    def __init__(self, guard: WriteGuard, undo: ExitStack) -> None:
        super().__init__([], assignable=guard)
        self._guard = guard
        self._undo = undo
        self._copied: set[tuple[Any, ...]] = set()

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)
        if func in (Tensor.numpy, Tensor.__array__) and find_storage(args[0]) in self._guard.storages:
            result.flags.writeable = False
        return result

    def before_write(self, tensor: Tensor) -> None:
        view = (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
        if tensor in self._guard and view not in self._copied:
            self._copied.add(view)
            saved = SavedTensor(tensor)
            saved.before_write()
            self._undo.callback(saved.restore)


def _count_bases(array: Any) -> int:
    return 1 + _count_bases(array.base) if isinstance(array, np.ndarray) else 0


def _set_writable(arrays: Iterable[np.ndarray[Any, Any]], is_writable: bool) -> None:
    for array in arrays:
        array.flags.writeable = is_writable


def plan_guard(members: Sequence[Member], of_model: Sequence[Tensor]) -> tuple[WriteGuard, list[Any], list[Any]]:
    """Return the guard for the arrays that should not be copied, those that it guards, and those that it cannot."""
    large = _list_large([member.value for member in members], of_model)
    places = [(member.owner, member.key, member.value) for member in members if id(member.value) in large]
    for container in {id(member.value): member.value for member in members}.values():
        places += [(container, key, item) for key, item in _list_unseen_arrays(container)]
    uncopied = {id(value): value for _, _, value in places}
    tensors = [value for value in uncopied.values() if type(value) in (Tensor, nn.Parameter)]
    arrays = [value for value in uncopied.values() if isinstance(value, np.ndarray) and _can_lock(value)]
    guarded = set(map(id, [*tensors, *arrays]))
    places = [place for place in places if id(place[2]) not in guarded]
    unguarded = {id(value): value for owner, _, value in places if isinstance(value, Tensor) or _is_fixed(owner)}
    places = [place for place in places if id(place[2]) not in unguarded]
    large_guarded = [value for key, value in large.items() if key not in unguarded]
    return WriteGuard(tensors, arrays, places, of_model), large_guarded, list(unguarded.values())


def _list_large(values: Sequence[Any], of_model: Sequence[Tensor]) -> dict[int, Any]:
    """Return by their ids the mapped files, which other ranks may read, and the arrays beyond `_MOST_BYTES`."""
    skipped = set(map(id, of_model))
    arrays = {id(value): value for value in values if _count_bytes(value) and not isinstance(value, nn.Parameter)}
    large = {key: value for key, value in arrays.items() if isinstance(value, np.memmap)}
    total = 0
    for value in sorted(arrays.values(), key=_count_bytes):
        if id(value) not in skipped and id(value) not in large:
            total += _count_bytes(value)
            if total > _MOST_BYTES:
                large[id(value)] = value
    return large


def _list_unseen_arrays(value: Any) -> list[tuple[Any, Any]]:
    """Return the writable arrays, with their keys, in a container that is too long to be looked into."""
    most = MOST_ELEMENTS if isinstance(value, deque) else MOST_ITEMS
    if not isinstance(value, (list, tuple, dict, deque)) or count_items(value) <= most:
        return []
    items = iterate_items(value) if isinstance(value, dict) else enumerate(iterate_items(value))
    return [(key, item) for key, item in items if type(item) not in SCALARS and _count_bytes(item)]


def _is_fixed(owner: Any) -> bool:
    """Return whether `assign_setting` may be unable to replace a member of `owner`."""
    is_scope = isinstance(owner, (dict, list, type, FunctionType, MethodType, ModuleType))
    return not is_scope and (isinstance(owner, (tuple, deque)) or not is_users(type(owner).__module__))


def _count_bytes(value: Any) -> int:
    """Return the size of a dense array that can be written to, and 0 for any other value."""
    if isinstance(value, Tensor):
        return 0 if is_lazy(value) or value.layout is not torch.strided else value.nbytes
    return value.nbytes if isinstance(value, np.ndarray) and value.flags.writeable else 0
