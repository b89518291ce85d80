"""Finds the changes that callbacks make to rank 0's copy of the model, which the workers would never see."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.tensors.hooks import is_users_hook, list_hook_tables


class ModelFingerprint:
    """Records a module's submodules, tensors, hooks and modes, to find later changes. It ignores `requires_grad`."""

    def __init__(self, module: nn.Module) -> None:
        self._parts: dict[str, Any] = {}
        self._modes: dict[str, bool] = {}
        for path, part in module.named_modules():
            prefix = f"{path}." if path else ""
            self._modes[f"{prefix}training"] = part.training
            tables = list_hook_tables(part, recurse=False)
            self._parts[path] = id(part)
            self._parts[f"{prefix}hooks"] = [key for table in tables for key in table if is_users_hook(table[key])]
        for name, tensor in (*module.named_parameters(), *module.named_buffers()):
            self._parts[name] = _checksum(tensor)

    def find_change(self, before: ModelFingerprint, names: Sequence[str] | None = None) -> str | None:
        """The name of something that has changed since `before`, among `names` if they are given; None if nothing has.

        `eval()` and `train()` of the whole model do not count: callbacks use them to compute predictions.
        """
        for name in names or self._parts | before._parts:
            if self._parts.get(name) != before._parts.get(name):
                return name
        mode = self._modes["training"]
        return next((name for name, own in self._modes.items() if own not in (mode, before._modes[name])), None)


def _checksum(tensor: Tensor) -> int:
    values = tensor.detach().cpu()
    values = values.dequantize() if values.is_quantized else values.to_dense()
    return zlib.crc32(values.resolve_conj().contiguous().view(-1).view(torch.uint8).numpy().data)
