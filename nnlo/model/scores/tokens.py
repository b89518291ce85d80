"""How the metrics for classes read an output with a row of scores for each token, some of whose labels are ignored.

Shapes: N samples, K classes, `*` any further dimensions, such as tokens.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor

from nnlo.model.batch_step import IGNORED_LABEL
from nnlo.model.scores.pairing import LabelUse, Pairing


class Aligned(NamedTuple):
    """A batch in the form that the metrics take.

    Attributes:
        output: The scores, (N, K, *).
        labels: The labels, with 0 in place of those that are ignored.
        counted: Which labels count, (N, 1, *); None if they are no class numbers, and all count.
    """

    output: Tensor
    labels: Tensor
    counted: Tensor | None


class TokenLayout(NamedTuple):
    """How outputs and labels belong together.

    Attributes:
        class_axis: 1 or -1.
        ignored_label: The label that the loss ignores. -100 never counts either.
        pairing: Which output the loss compares with which label.
        weighs_by_tokens: Whether a batch's weight is its number of counted labels, so that means of batches add up.
    """

    class_axis: int
    ignored_label: int
    pairing: Pairing
    weighs_by_tokens: bool

    def align(self, output: Tensor, labels: Tensor) -> Aligned:
        """The batch as views, without a wait for the device. Labels that do not fit are left to the metric's rule."""
        if output.dim() < 2:
            return Aligned(output, labels, None)
        scores = output.movedim(self.class_axis, 1)
        if labels.shape == output.shape:
            return Aligned(scores, labels.movedim(self.class_axis, 1), None)
        if labels.shape != scores[:, 0].shape:
            return Aligned(scores, labels, None)
        scores, labels = self.pairing.select(scores, labels)
        is_ignored = (labels.long() == IGNORED_LABEL) | (labels.long() == self.ignored_label)
        return Aligned(scores, labels.masked_fill(is_ignored, 0), ~is_ignored.unsqueeze(1))


def find_class_axis(output: Any, labels: Any, use: LabelUse) -> int | None:
    """The axis of the classes, if the labels fit no other, and it is the last or they are padded or cut; else None.

    With None, the metrics take axis 1 and count every label. Padding is an ignored label that is no class.
    """
    if not (isinstance(output, Tensor) and isinstance(labels, Tensor)) or output.dim() < 2:
        return None
    if output.is_nested or labels.is_nested:
        return None
    fits_first = labels.shape == (len(output), *output.shape[2:])
    fits_last = output.dim() > 2 and output.shape[-1] > 1 and labels.shape == output.shape[:-1]
    if fits_first == fits_last:
        return None
    if fits_last:
        return -1
    if use.pairing is not Pairing.SAME:
        return 1
    padding = IGNORED_LABEL if 0 <= use.ignored_label < output.shape[1] else use.ignored_label
    return 1 if bool((labels.long() == padding).any()) else None
