"""Keeps a trial from leaving a trace in arrays that are too large or too many to be copied.

A tensor is copied only before a write. NumPy announces no write, so its arrays are read-only during a pass, and a step
that writes to one fails. Writes within TorchScript, an extension or a backward hook are not seen, nor is `np.add.at`,
which ignores that an array is read-only.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.model.inspect.attributes import find_storage
from nnlo.model.inspect.settings import assign_setting
from nnlo.model.inspect.state import SavedTensor, WriteRecorder


def can_lock(array: np.ndarray[Any, Any]) -> bool:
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
        arrays: Writable arrays that `can_lock`.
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
        self._of_model = {find_storage(tensor) for tensor in of_model if tensor.layout is torch.strided}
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
    def undoing(self) -> Iterator[None]:
        """A context for one pass, after which the tensors and the arrays are as before."""
        with ExitStack() as undo:
            undo.callback(_set_writable, self._arrays, True)
            _set_writable(self._arrays, False)
            for owner, key, array in self._places:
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
