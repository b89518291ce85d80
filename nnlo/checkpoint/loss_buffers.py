"""Fits the buffers in a checkpoint to the loss modules of the job that reads it.

The buffers of loss modules lie behind the model's in each stored section, and the fingerprint lists them. They are no
part of the model's digest, since a run may be resumed with another loss, and its weights be loaded without any.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.local_state import decode_tensors, encode_tensors
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import FlatModel, Layout, TensorSlot, count_elements, make_slots
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.module_state import write_tensors
from nnlo.tensors.named import named_loss_buffers
from nnlo.tensors.placement import device_of

#: The optional key of a fingerprint with the result of `Layout.describe_loss_buffers`.
LOSS_BUFFERS = "loss_buffers"
_SECTIONS = ("buffers", "counters")


class LossBufferFit:
    """Replaces the stored buffers of loss modules by those that the job's `layout` has.

    `saved` is what the checkpoint's fingerprint has under `LOSS_BUFFERS`.
    """

    def __init__(self, module: nn.Module, layout: Layout, saved: Mapping[str, Any]) -> None:
        self._module = module
        self._layout = layout
        self._saved = {section: make_slots(saved.get(section, ())) for section in _SECTIONS}
        self._own = {section: make_slots(layout.describe_loss_buffers().get(section, ())) for section in _SECTIONS}
        # The changes of trainable parameters follow all float buffers.
        mutations = sum(slot.size for slot in layout.mutations)
        sizes = {"buffers": count_elements(layout.buffers) - mutations, "counters": count_elements(layout.counters)}
        self._starts = {section: sizes[section] - count_elements(self._own[section]) for section in _SECTIONS}
        self._values: dict[str, Tensor] = {}
        self._unsent: dict[str, Tensor] = {}
        self.missing: list[str] = []  # after `take_values`: the job's exchanged buffers that the checkpoint lacks

    def take_values(self, weights: Mapping[str, Tensor], local: Tree) -> None:
        """Give the loss modules what rank 0's stored `weights` and the first worker's `local` state have of them."""
        buffers = named_loss_buffers(self._module)
        found = decode_tensors({name: value for name, value in local.items() if is_of_loss(name)})
        for section, slots in self._saved.items():
            stored = weights[section][self._starts[section] :]
            for slot in slots:
                if slot.name in buffers and (value := _read_slot(slot, stored, buffers[slot.name])) is not None:
                    found[slot.name] = value
        write_tensors(self._module, {name: value for name, value in found.items() if name in buffers})
        sent = [slot.name for slots in self._own.values() for slot in slots]
        self.missing = [name for name in sent if name not in found]
        self._unsent = {name: buffers[name].detach().clone() for name in found.keys() & buffers.keys() - set(sent)}
        self._values = self._read_sections()

    def _read_sections(self) -> dict[str, Tensor]:
        """The loss modules' parts of the two sections, with their present values."""
        layout = self._layout
        shapes = layout.counter_shapes[len(layout.counters) - len(self._own["counters"]) :]
        layout = replace(layout, parameters=(), mutated=(), mutations=(), counter_shapes=shapes)
        layout = replace(layout, buffers=self._own["buffers"], counters=self._own["counters"])
        buffers = torch.zeros(count_elements(layout.buffers), dtype=layout.dtype, device=device_of(self._module))
        counters = torch.zeros(count_elements(layout.counters), dtype=torch.int64, device="cpu")
        FlatModel(self._module, layout, buffers[:0], buffers).gather(counters)
        return {"buffers": buffers.to("cpu", copy=True), "counters": counters}

    def apply(self, tree: Tree) -> None:
        """After `take_values`, replace the sections that a dict of the checkpoint has."""
        for section, start in self._starts.items():
            if isinstance(stored := (tree or {}).get(section), Tensor):
                end = start + count_elements(self._saved[section])
                tree[section] = torch.cat([stored[:start], self._values[section], stored[end:]])

    def adapt_worker(self, tree: Tree) -> None:
        """As `apply`, for a worker's state. The stored buffers that no message carries now join its local state."""
        self.apply(tree)
        self.apply(tree.get("weights"))
        if self._unsent:
            tree["computing"]["local"] = tree["computing"].get("local", {}) | encode_tensors(self._unsent)


def _read_slot(slot: TensorSlot, section: Tensor, buffer: Tensor) -> Tensor | None:
    """The stored value of a buffer; None if that has another shape now."""
    words = slot.view(section)
    if section.is_floating_point() or not (buffer.is_floating_point() or buffer.is_complex()):
        return words if words.shape == buffer.shape else None
    if words.dim() != 1 or not 0 <= words.nbytes - buffer.nbytes < words.itemsize:
        return None
    return words.view(torch.uint8)[: buffer.nbytes].clone().view(buffer.dtype).view(buffer.shape)
