"""Reads from the recorded cross entropies of a loss which position of the output it compares with which label.

The labels alone do not tell: `labels[:, 1:]` goes with `output[:, :-1]` in a causal language model, and with
`output[:, 1:]` in a tagger that leaves out a start token. So a position is recognised by its highest score. If the loss
has changed the scores, as by a temperature or `log_softmax`, it is recognised by the class of that score.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
import torch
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
        if torch.equal(call.target.cpu(), labels.flatten()):
            return LabelUse(call.ignore_index, Pairing.SAME, is_seen=True)
        if pairing := _find_pairing(call, output, labels):
            return LabelUse(call.ignore_index, pairing, is_seen=True)
        if _has_labels(call, labels):
            return LabelUse(call.ignore_index, Pairing.SAME, is_seen=True)
        if labels.dim() > 1 and _has_labels(call, labels[..., 1:]):
            return LabelUse(call.ignore_index, Pairing.NEXT)
    return LabelUse(is_seen=labels.dim() != 2)  # only sequences are shifted


def _has_labels(call: CrossEntropyCall, labels: Tensor) -> bool:
    """Whether the call got just these labels, in any order."""
    return torch.equal(call.target.cpu().sort().values, labels.flatten().sort().values)


def _find_pairing(call: CrossEntropyCall, output: Any, labels: Tensor) -> Pairing | None:
    if not isinstance(output, Tensor) or output.is_nested or labels.dim() < 2 or output.dim() != labels.dim() + 1:
        return None
    for class_axis in (-1, 1):
        scores = output.detach().movedim(class_axis, -1)
        if scores.shape[:-1] == labels.shape and (pairing := _match_scores(call, scores, labels)):
            return pairing
    return None


def _match_scores(call: CrossEntropyCall, scores: Tensor, labels: Tensor) -> Pairing | None:
    """The pairing that gives the pairs of the call; None if none does, or both a shifted and an unshifted one."""
    top_scores, top_classes = scores.max(-1)
    score_pairs = _list_pairs(call.top_scores, call.target, call.ignore_index)
    class_pairs = _list_pairs(call.top_classes, call.target, call.ignore_index)
    by_scores = []
    by_classes = []
    by_some_scores = []  # the loss may leave out further positions, such as those of a prompt
    for pairing in Pairing:
        expected = _list_pairs(*pairing.select(top_scores, labels), call.ignore_index)
        if np.array_equal(score_pairs, expected):
            by_scores.append(pairing)
        if np.array_equal(class_pairs, _list_pairs(*pairing.select(top_classes, labels), call.ignore_index)):
            by_classes.append(pairing)
        if np.isin(score_pairs, expected).all():
            by_some_scores.append(pairing)
    matches = by_scores or by_classes or by_some_scores
    is_ambiguous = len(matches) > 1 and Pairing.NEXT in matches
    return matches[0] if matches and not is_ambiguous else None


def _list_pairs(values: Tensor, labels: Tensor, ignored_label: int) -> NDArray[np.complex128]:
    """Each counted label with the value at its position, sorted. As complex numbers, pairs sort and compare whole."""
    labels = labels.cpu()
    counts = labels != ignored_label
    pairs = torch.complex(labels[counts].double(), values.cpu()[counts].double())
    return np.sort(pairs.numpy())
