"""Adds up the integer buffers that count samples over the ranks of a team.

Other integer buffers are the leader's, which is right for a count of batches. Values do not tell the kinds apart: the
pointer of a queue also grows by a part's samples, and a sum would move it past the queue's end. So a module lists the
buffers to add up in its attribute `summed_in_teams`, and a buffer that only looks like a count gets a warning.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.tensors.flat import Layout, TensorSlot, count_elements

#: The attribute in which a module lists its integer buffers that count samples.
DECLARATION = "summed_in_teams"


class TeamCounters:
    """The changes that a batch makes to the listed buffers. `before` and `after` are all counters, on the host.

    Args:
        module: The model.
        layout: Its layout.
        warns: Whether this rank warns of counts that are not listed.

    Attributes:
        changes: This rank's changes, which the team replaces by their sums.

    Raises:
        OptionsError: If a listed name is no integer buffer that the ranks exchange.
    """

    def __init__(self, module: nn.Module, layout: Layout, warns: bool) -> None:
        integers = {name for name, buffer in module.named_buffers() if _can_count(buffer)}
        slots = {slot.name: slot for slot in layout.counters if slot.name in integers}
        self._is_summed = torch.zeros(count_elements(layout.counters), dtype=torch.bool, device="cpu")
        for name in _list_declared(module):
            if name not in slots:
                raise OptionsError(
                    f"{DECLARATION} lists {name!r}, which is no integer buffer that the workers exchange: correct the "
                    "name, or list the buffer in changing_state too"
                )
            slots[name].view(self._is_summed).fill_(True)
        self.changes = torch.zeros(int(self._is_summed.sum()), dtype=torch.float64, device="cpu")
        is_explained = self._is_summed | layout.batch_counts
        self._unchecked: list[TensorSlot] = []
        if warns:
            self._unchecked = [slot for slot in slots.values() if not slot.view(is_explained).all()]

    @property
    def needs_values(self) -> bool:
        """Whether the counters have to be brought to the host after a batch."""
        return bool(self.changes.numel() or self._unchecked)

    def note_changes(self, before: Tensor, after: Tensor) -> None:
        """Set `changes` to what this rank's part has added."""
        self.changes.copy_((after - before)[self._is_summed])

    def apply_changes(self, before: Tensor, after: Tensor) -> None:
        """Write the counts of the whole team to `after`."""
        after[self._is_summed] = before[self._is_summed] + self.changes.long()

    def warn_of_unlisted(self, before: Tensor, after: Tensor, count: int) -> None:
        """Warn of other buffers whose sums have grown by this rank's `count` samples. Only the first call checks."""
        names = [slot.name for slot in self._unchecked if slot.view(after).sum() - slot.view(before).sum() == count]
        self._unchecked = []
        if names:
            LOG.warning(
                "with --n-processes, an integer buffer counts only the samples of a team's first rank (%s): to add up "
                "the counts of all ranks, list its name in the model's attribute %s",
                ", ".join(names),
                DECLARATION,
            )


def _can_count(buffer: Tensor) -> bool:
    return not (buffer.is_floating_point() or buffer.is_complex() or buffer.dtype is torch.bool)


def _list_declared(module: nn.Module) -> list[str]:
    """The full names of the buffers that the model and its submodules list."""
    names = []
    for path, owner in module.named_modules():
        declared = getattr(owner, DECLARATION, ())
        for name in [declared] if isinstance(declared, str) else declared:
            names.append(f"{path}.{name}" if path else name)
    return names
