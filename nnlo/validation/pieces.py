"""What both ends of a shared validation agree on: the order of the messages, and the form in which scores travel.

Rank 0 and a worker take turns on a channel of their own. Rank 0 sends a REQUEST with the number of the pass as its
`version`, a span of batches, and the room for the answer as its `samples`. The worker answers each with a BLOB: their
scores, or why it has none. The first request of a pass has no span: it announces the weights, and is answered
with the digest of `CHECK_BATCH`. A STOP ends the exchange, after the last validation of the run.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.model.metrics import Metric
from nnlo.model.step import BatchScore
from nnlo.storage.serialize import Tree
from nnlo.tensors.named import compute_checksum
from nnlo.tensors.structure import list_arrays
from nnlo.validation.messages import pack_score, trim_score

#: A worker gets pieces only if it computes this batch to the same bits as rank 0. That fails with another kind of
#: processor, or if training has changed what is not exchanged. It is not the first, which would hide a model's memory.
CHECK_BATCH = 1


def compute_digest(score: BatchScore) -> str:
    """A text that differs if a bit of the score does, or of the model's output."""
    outputs = [compute_checksum(torch.as_tensor(array, device="cpu")) for array in list_arrays(score.result.output)]
    return json.dumps([outputs, score.sums.tolist(), score.weight, dict(score.result.numbers)])


def pack_plain_score(score: BatchScore, metrics: Sequence[Metric]) -> Tree:
    """The score as a tree that needs no pickle. Raises TypeError if the outputs or labels cannot be sent unchanged."""
    return pack_score(trim_score(score, metrics, _copy_plain))


def _copy_plain(value: Any) -> Any:
    """Copy nested tensors, since a model may reuse the memory of its output. Raises TypeError for other objects."""
    if type(value) is Tensor and value.is_contiguous():  # the order of a metric's sums may depend on strides
        return value.clone()
    if type(value) in (list, tuple):
        return type(value)(map(_copy_plain, value))
    if type(value) is dict:
        return {key: _copy_plain(item) for key, item in value.items()}
    if value is None:
        return None
    raise TypeError(f"a metric needs outputs and labels, and this {type(value).__name__} cannot be sent as it is")
