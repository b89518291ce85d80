"""Tracks which tensors derive from a padding (dummy) batch, while a worker holds both a dummy and a real batch."""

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
    """Propagates a "dummy batch" or "real batch" mark from a batch's tensors to every tensor computed from them.

    That slows torch down, so it is used only in the rare steps in which a worker holds both kinds. It is active from
    its creation until `running` is closed.
    """

    def __init__(self) -> None:
        super().__init__()
        self._marks: Any = WeakIdKeyDictionary()
        self.running = ExitStack()
        self.running.enter_context(self)
        if is_compiler_imported():  # compiled code would pass on no marks
            self.running.enter_context(torch.compiler.set_stance("force_eager"))

    def add(self, tensors: Iterable[tuple[Any, bool]]) -> None:
        """Mark each tensor, given as a pair of the tensor and whether it belongs to a padding (dummy) batch."""
        for tensor, is_padding in tensors:
            self._marks[tensor] = {is_padding}

    def read(self, value: Any) -> set[bool]:
        """Return the marks of the tensors in `value`: True if derived from a dummy batch, False if from a real one."""
        return set().union(*(self._marks.get(tensor, ()) for tensor in _list_tensors(value)))

    def forget(self, tensors: Iterable[Tensor]) -> None:
        """Remove the marks of tensors that are the same on all workers, such as the results of a gather."""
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
