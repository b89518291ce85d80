"""Tells which tensors come from a padding batch, while a worker holds such a batch beside a real one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from nnlo.torch_compat import is_compiler_imported


class PaddingTracker(TorchFunctionMode):
    """Passes a mark from each tensor of a batch to all that torch computes from it.

    That slows torch down, so it runs only in the rare steps in which the last fetch does not tell: from its
    creation until `running` is closed.
    """

    def __init__(self) -> None:
        super().__init__()
        self._marks: Any = WeakIdKeyDictionary()
        self.running = ExitStack()
        self.running.enter_context(self)
        if is_compiler_imported():  # compiled code would pass on no marks
            self.running.enter_context(torch.compiler.set_stance("force_eager"))

    def add(self, tensors: Iterable[tuple[Any, bool]]) -> None:
        """Mark the tensors of batches, given whether each belongs to a padding batch."""
        for tensor, is_padding in tensors:
            self._marks[tensor] = {is_padding}

    def read(self, value: Any) -> set[bool]:
        """For each kind of batch from which the tensors of a structure are computed, whether it is a padding batch."""
        return set().union(*(self._marks.get(tensor, ()) for tensor in _list_tensors(value)))

    def forget(self, tensors: Iterable[Tensor]) -> None:
        """Remove the marks of tensors that all workers have alike."""
        for tensor in tensors:
            self._marks.pop(tensor, None)

    def __torch_function__(
        self, function: Any, types: Any, arguments: Sequence[Any] = (), keywords: Mapping[str, Any] | None = None
    ) -> Any:
        result = function(*arguments, **keywords or {})
        if marks := self.read([arguments, list((keywords or {}).values())]):
            for tensor in _list_tensors(result):
                self._marks[tensor] = marks
        return result


def _list_tensors(value: Any) -> list[Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _list_tensors(item)]
    return [value] if isinstance(value, Tensor) else []
