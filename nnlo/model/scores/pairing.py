"""Reads from the recorded cross entropies of a loss which position of the output it compares with which label.

The labels alone do not tell: `labels[:, 1:]` goes with `output[:, :-1]` in a causal language model, and with
`output[:, 1:]` in a tagger that leaves out a start token. So a position is recognised by its highest score. If the loss
has changed the scores, as by a temperature or `log_softmax`, it is recognised by the class of that score.

`TokenLayout` then tells the metrics for classes how to read an output with a row of scores for each token, some of
whose labels are ignored. Shapes: N samples, K classes, `*` any further dimensions, such as tokens.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from nnlo.model.batch_step import IGNORED_LABEL
from nnlo.model.inspect.cross_entropies import CrossEntropyCall


class Pairing(StrEnum):
    """Which output is compared with which label."""

    SAME = "the label at its own position"
    SAME_AFTER_FIRST = "the label at its own position, except for the first"
    NEXT = "the next label"

    def select(self, output: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        """Views in which the pairs stand at equal positions. The positions are on the last axis of both."""
        if self is Pairing.NEXT:
            return output[..., :-1], labels[..., 1:]
        if self is Pairing.SAME_AFTER_FIRST:
            return output[..., 1:], labels[..., 1:]
        return output, labels


class LabelUse(NamedTuple):
    """How a loss reads the labels.

    Attributes:
        ignored_label: Its `ignore_index`.
        pairing: Which output it compares with which label.
        is_seen: False if the calls do not show the pairing, which is then the usual one for their labels.
    """

    ignored_label: int = IGNORED_LABEL
    pairing: Pairing = Pairing.SAME
    is_seen: bool = False


def read_label_use(calls: Sequence[CrossEntropyCall], output: Any, labels: Any) -> LabelUse:
    """How the first of the `calls` that is about these labels reads them."""
    if not isinstance(labels, Tensor) or labels.is_nested or labels.is_floating_point():
        return LabelUse(is_seen=True)
    labels = labels.cpu().long()
    for call in calls:
        if use := _read_call(call, calls, output, labels):
            return use
    return LabelUse(is_seen=labels.dim() != 2)  # only sequences are shifted


def _read_call(
    call: CrossEntropyCall, calls: Sequence[CrossEntropyCall], output: Any, labels: Tensor
) -> LabelUse | None:
    """How one of the `calls` reads the labels; None if it is about others."""
    ignored = call.ignore_index
    target = call.target.cpu()
    if torch.equal(target, labels.flatten()):
        return LabelUse(ignored, Pairing.SAME, is_seen=True)
    if labels.dim() < 2:
        return LabelUse(ignored, Pairing.SAME, is_seen=True) if _has_labels(call, labels) else None
    if isinstance(output, Tensor) and not output.is_nested and output.dim() == labels.dim() + 1:
        for class_axis in (-1, 1):
            scores = output.detach().movedim(class_axis, -1)
            if scores.shape[:-1] == labels.shape and (use := _match_scores(call, calls, scores, labels)):
                return use
    if torch.equal(target, F.pad(labels[..., 1:], (0, 1), value=ignored).flatten()):  # as transformers shifts them
        return LabelUse(ignored, Pairing.NEXT, is_seen=True)
    if _has_labels(call, labels):
        return LabelUse(ignored, Pairing.SAME, is_seen=True)
    return LabelUse(ignored, Pairing.NEXT) if _has_labels(call, labels[..., 1:]) else None


def _has_labels(call: CrossEntropyCall, labels: Tensor) -> bool:
    """Whether the call got just these labels, in any order."""
    return torch.equal(call.target.cpu().sort().values, labels.flatten().sort().values)


def _match_scores(
    call: CrossEntropyCall, calls: Sequence[CrossEntropyCall], scores: Tensor, labels: Tensor
) -> LabelUse | None:
    """The pairing that gives the pairs of the call; None if none does, or both a shifted and an unshifted one."""
    top_scores, top_classes = scores.max(-1)
    score_pairs = _list_pairs(call.top_scores, call.target, call.ignore_index)
    class_pairs = _list_pairs(call.top_classes, call.target, call.ignore_index)
    # Other calls may have the other pairs, as with micro-batches.
    all_pairs = np.concatenate([_list_pairs(other.top_scores, other.target, other.ignore_index) for other in calls])
    by_scores = []
    by_classes = []
    by_several_calls: list[Pairing] = []
    in_part: list[Pairing] = []  # the loss skips further positions, such as those of a prompt
    for pairing in Pairing:
        expected = _list_pairs(*pairing.select(top_scores, labels), call.ignore_index)
        if np.array_equal(score_pairs, expected):
            by_scores.append(pairing)
        if np.array_equal(class_pairs, _list_pairs(*pairing.select(top_classes, labels), call.ignore_index)):
            by_classes.append(pairing)
        if np.isin(score_pairs, expected).all():
            (by_several_calls if np.isin(expected, all_pairs).all() else in_part).append(pairing)
    matches = by_scores or by_classes or by_several_calls or in_part
    if not matches or (len(matches) > 1 and Pairing.NEXT in matches):
        return None
    return LabelUse(call.ignore_index, matches[0], is_seen=matches is not in_part)


def _list_pairs(values: Tensor, labels: Tensor, ignored_label: int) -> NDArray[np.complex128]:
    """Each counted label with the value at its position, sorted. As complex numbers, pairs sort and compare whole."""
    labels = labels.cpu()
    counts = labels != ignored_label
    pairs = torch.complex(labels[counts].double(), values.cpu()[counts].double())
    return np.sort(pairs.numpy())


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
