"""Pads parts of unequal length to one width, so that a loss over tokens can get the global batch.

The labels get the value that the loss ignores, and the outputs get zeros. That is exact if the loss reads the outputs
only through torch's cross entropy with these labels, which leaves out whatever stands at an ignored place.
An output must not grow on an axis that its labels lack: in a head over positions, the zeros would be further classes.

nnlo watches the loss on the first batch, and pads only if all of these hold:

- The loss reads the outputs only through torch's `cross_entropy` or `nll_loss`, as functions or modules. It may reshape
  them, call these several times, and compute anything from the results. Sums, class weights and label smoothing are
  fine.
- These calls get the labels, or all but each sample's first, with one `ignore_index`. With `reduction="none"`, that
  label has to occur in the first samples.
- An output is short only on the axes of its labels. So a head whose classes are positions, as in a parser, is not
  padded.
- The loss gets no further tensor with several axes and without a gradient, such as a mask.
- `collate_fn` pads the labels with the ignored label, and at the end if the loss leaves out the first label. Eight
  samples have to show that, so their lengths must differ; `nnlo check` compares whole steps.

Local batches are padded on the side on which `collate_fn` pads. The metrics of training get the padded tensors too.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import torch
import torch.nn.functional as F
from torch import Tensor

from nnlo.model.global_batch.backflow import walk_graph
from nnlo.model.inspect.cross_entropies import CrossEntropyCall
from nnlo.tensors.gather.rows import Parts

#: For each short tensor of a part, by its position: how much it lacks on those axes on which it is short.
_Gaps = dict[int, tuple[int, ...]]


def find_ignored_label(loss: Tensor, inputs: Sequence[Tensor], calls: Sequence[CrossEntropyCall]) -> int | None:
    """Return the label to pad with; None if padding could change the loss.

    `loss` has its graph, and was computed from the outputs and labels in `inputs` by the cross entropies in `calls`.
    """
    labels = [tensor for tensor in inputs if not tensor.requires_grad]
    ends = {call.result.grad_fn for call in calls if any(_takes(call, tensor) for tensor in labels)}
    read_otherwise = set(walk_graph([loss.grad_fn], ends.__contains__))
    if any(tensor.dim() > 1 and tensor.grad_fn in read_otherwise for tensor in inputs):
        return None
    ignored = [{call.ignore_index for call in calls if _takes(call, tensor)} for tensor in labels if tensor.dim() > 1]
    is_one_label = ignored and len(ignored[0]) == 1 and all(own == ignored[0] for own in ignored)
    return min(ignored[0]) if is_one_label else None


def list_compared_inputs(inputs: Sequence[Tensor], calls: Sequence[CrossEntropyCall]) -> list[tuple[int, int]]:
    """Return the positions in `inputs` of each pair of an output and labels that meet in one of the `calls`."""
    output_nodes = {tensor.grad_fn for tensor in inputs} - {None}
    pairs: set[tuple[int, int]] = set()
    for call in calls:
        in_loss = walk_graph([call.result.grad_fn], output_nodes.__contains__)
        read = output_nodes.intersection(earlier for node in in_loss for earlier, _ in node.next_functions)
        outputs = [position for position, tensor in enumerate(inputs) if tensor.grad_fn in read]
        labels = [position for position, tensor in enumerate(inputs) if _takes(call, tensor)]
        pairs.update(product(outputs, labels))
    return sorted(pairs)


def _takes(call: CrossEntropyCall, labels: Tensor) -> bool:
    """Whether the call counts just these labels, or all but each sample's first, in any order."""
    if labels.is_floating_point() or (call.ignore_index < 0 and not labels.dtype.is_signed):
        return False
    counted = call.target[call.target != call.ignore_index]
    if call.result.dim() and len(counted) == len(call.target):  # the caller may mask by another label
        return False
    candidates = (tensor[tensor != call.ignore_index] for tensor in (labels.long(), labels[..., 1:].long()))
    return any(torch.equal(tensor.sort().values, counted.sort().values) for tensor in candidates)


def find_padded_side(whole: Sequence[Tensor], samples: Sequence[Sequence[Tensor]], ignored_label: int) -> str:
    """Return where a batch has the ignored label as its padding, "end" or "start"; "" if that does not show.

    `whole` has the label tensors of the batch, and `samples` those of each of its samples, collated alone.
    """
    for side in ("end", "start"):
        paddings = []  # the labels that each sample has in its row of the batch, but not alone
        for row, tensors in enumerate(samples):
            for batch, alone in zip(whole, tensors, strict=True):
                if batch.shape[1:] != alone.shape[1:]:
                    gaps = [wide - size for wide, size in zip(batch.shape[1:], alone.shape[1:], strict=True)]
                    is_padding = _pad(torch.zeros_like(alone, dtype=torch.bool), gaps, True, side == "start")
                    paddings.append(batch[row : row + 1][is_padding])
        if paddings and all((padding == ignored_label).all() for padding in paddings):
            return side
    return ""


def _pad(tensor: Tensor, gaps: Sequence[int], value: int, at_start: bool) -> Tensor:
    """Extend each axis but the first by its number in `gaps`."""
    sides = [side for gap in reversed(gaps) for side in ((gap, 0) if at_start else (0, gap))]
    return F.pad(tensor, sides, value=value)


def pad_parts(parts: Parts, ignored_label: int, compared: Sequence[tuple[int, int]], at_start: bool = False) -> Parts:
    """Return the parts with one shape of rows for each tensor; unchanged unless labels and outputs are short alike.

    `compared` is the result of `list_compared_inputs`.
    """
    if len({tuple(map(Tensor.dim, tensors)) for tensors in parts.tensors}) > 1:
        return parts
    widest = [torch.tensor([row.shape for row in one.rows], device="cpu").amax(0).tolist() for one in parts.by_tensor()]
    padded = []
    for tensors in parts.tensors:
        output_gaps: _Gaps = {}
        label_gaps: _Gaps = {}
        own = []
        for position, (tensor, shape) in enumerate(zip(tensors, widest, strict=True)):
            gaps = [wide - size for wide, size in zip(shape[1:], tensor.shape[1:], strict=True)]
            is_output = tensor.is_floating_point()
            if any(gaps):
                (output_gaps if is_output else label_gaps)[position] = tuple(filter(None, gaps))
                tensor = _pad(tensor, gaps, 0 if is_output else ignored_label, at_start)
            own.append(tensor)
        if not _are_short_alike(output_gaps, label_gaps, compared):
            return parts
        padded.append(own)
    return parts._replace(tensors=padded)


def _are_short_alike(output_gaps: _Gaps, label_gaps: _Gaps, compared: Sequence[tuple[int, int]]) -> bool:
    if output_gaps and not label_gaps:
        return False
    if not set(label_gaps.values()) <= set(output_gaps.values()):
        return False
    return all(output_gaps[output] == label_gaps.get(labels) for output, labels in compared if output in output_gaps)
