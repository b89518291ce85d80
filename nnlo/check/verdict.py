"""Compares the record of one process with those of the ranks, and words the answer."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from nnlo.check.record import Numbers, ObservedStep, Place, Record, RowSums
from nnlo.text.formatting import pluralize

SAME = 0
DIFFERS = 1
WRONG_USE = 2
CANNOT_TELL = 3

#: Relative distances up to this are rounding in float64.
_TOLERANCE = 1e-9
#: Up to this, they may be the rounding of float32 in code that torch does not run.
_DOUBTFUL = 1e-6
#: A shorter gradient may be nothing but rounding.
_ZERO = 1e-12
_OMISSIONS = ("later steps", "validation", "callbacks", "changes from your original script")

_IN_BATCH = (
    "in the batch, whose parts do not add up to the batch of one process",
    "if collate_fn mixes or pads the samples, give collate_whole=True (--collate-whole); otherwise seed before you "
    "make or split the data",
)
_IN_LOSS = (
    "in the loss or the backward pass, since the model's outputs agree",
    "compute the loss from the whole batch, by output, y = run.gather((model(x), y)) in a loop, nnlo.gather() in a "
    "step, or gather_loss=True; or give a mean its divisor as samples=",
)
_IN_COMPRESSION = ("in the exchange, since compress is lossy", "drop compress for the check")
_IN_FIRST_WEIGHTS = ("in the weights before the first step", "initialise them without regard to the ranks or the part")
_IN_UPDATE = (
    "in the update of the step before, whose gradients agree",
    "let neither the learning rate nor any other change of the weights depend on the ranks or the part",
)


class Judgement(NamedTuple):
    code: int
    text: str


def judge_failure(record: Record, where: str) -> Judgement:
    """The answer if a run has ended early; `where` is "in one process", or names the rank."""
    if record.is_wrong_use:
        return Judgement(WRONG_USE, f"nnlo check: {where}, the script {record.failure}")
    return Judgement(CANNOT_TELL, f"cannot tell: {where}, the script {record.failure}")


def judge(alone: Record, ranks: Sequence[Record], repeat: Callable[[], Record]) -> Judgement:
    """The answer for complete runs. `repeat` runs one process again, to tell whether a difference is chance."""
    compared = f"on {len(ranks)} ranks and in one process"
    omissions = f"not covered: {', '.join((*alone.omissions, *_OMISSIONS))}"
    distances = _measure(alone, ranks)
    first = next((number for number, pair in enumerate(distances) if max(pair) > _TOLERANCE), None)
    if not all(np.isfinite(step.gradient).all() for step in alone.steps[: None if first is None else first + 1]):
        return Judgement(CANNOT_TELL, "cannot tell: the gradient is not finite, even in one process")
    if first is not None:
        is_of_weights = distances[first][0] > _TOLERANCE
        distance = distances[first][0 if is_of_weights else 1]
        size = f"by {distance:.2g} of their length" if math.isfinite(distance) else "in kind or are not finite"
        finding = f"the {'weights' if is_of_weights else 'gradients'} of step {first + 1} differ {size} {compared}"
        place, cure = (_IN_UPDATE if first else _IN_FIRST_WEIGHTS) if is_of_weights else _locate(alone, ranks, first)
        details = f"it begins {place}\ncure: {cure}\n{omissions}"
        if doubt := _find_doubt(alone, ranks, first, distance, repeat):
            return Judgement(CANNOT_TELL, f"cannot tell: {finding}, but {doubt}\nunless that explains it, {details}")
        return Judgement(DIFFERS, f"differs: {finding}\n{details}")
    if {len(record.steps) for record in ranks} != {len(alone.steps)}:
        cure = "let no condition of the loop depend on the ranks or the part"
        return Judgement(DIFFERS, f"differs: the script takes other numbers of steps {compared}\ncure: {cure}")
    if max(np.linalg.norm(step.gradient) for step in alone.steps) < _ZERO:
        return Judgement(CANNOT_TELL, "cannot tell: all gradients are zero, even in one process: try more --steps")
    largest = max(max(pair) for pair in distances)
    steps = pluralize(len(distances), "step")
    return Judgement(SAME, f"the same: the gradients of {steps} agree {compared}, to {largest:.0e}\n{omissions}")


def _measure(alone: Record, others: Sequence[Record]) -> list[tuple[float, float]]:
    """For each step that all have taken, the largest distance of the weights and that of the gradients."""
    return [
        (
            max(_distance(step.weights, other.weights) for other in steps),
            max(_distance(step.gradient, other.gradient) for other in steps),
        )
        for step, *steps in zip(*(record.steps for record in (alone, *others)), strict=False)
    ]


def _distance(expected: Numbers, found: Numbers) -> float:
    if expected.shape != found.shape or not np.isfinite([expected, found]).all():
        return math.inf
    length = max(np.linalg.norm(expected), np.linalg.norm(found))
    return float(np.linalg.norm(found - expected) / length) if length > _ZERO else 0.0


def _find_doubt(
    alone: Record, ranks: Sequence[Record], step: int, distance: float, repeat: Callable[[], Record]
) -> str | None:
    """Why a difference in this step may be no fault of the conversion."""
    if any(earlier.has_drawn for record in (alone, *ranks) for earlier in record.steps[: step + 1]):
        return "the loop draws from NumPy's or Python's generators, which the check cannot align"
    later = {f"step {number}" for number in range(step + 1, len(alone.steps))}
    for record in ranks:
        for scope in sorted(record.notes.keys() & alone.notes.keys() - later):
            if unequal := record.notes[scope] ^ alone.notes[scope]:
                return min(unequal).partition("\t")[0]
    if distance < _DOUBTFUL:
        return "that may be rounding, if the script computes in float32 outside torch"
    again = repeat()
    if again.failure:
        return f"when it runs in one process again, the script {again.failure}"
    if any(max(pair) > _TOLERANCE for pair in _measure(alone, [again])[: step + 1]):
        return "two runs in one process differ too: give every generator a fixed seed, and resume from no file"
    return None


def _locate(alone: Record, ranks: Sequence[Record], step: int) -> tuple[str, str]:
    """Where the difference of a step's gradients begins, and its cure."""
    found = _find_layer(alone.steps[step], [record.steps[step] for record in ranks])
    batches = zip(*(record.batches for record in (alone, *ranks)), strict=False)
    faults = {_compare(whole, parts) for whole, *parts in batches}
    if "values" in faults or (found and "shapes" in faults and not found.is_batch_norm):
        return _IN_BATCH
    if found:
        return _describe(found)
    if "shapes" in faults:  # padding, which is harmless if the model and the loss mask it
        return (
            "in the loss, or in the batch, where each part is padded by itself",
            f"{_IN_LOSS[1]}; unless the model and the loss mask the padding, give collate_whole=True (--collate-whole)",
        )
    return _IN_COMPRESSION if alone.is_lossy else _IN_LOSS


def _find_layer(alone: ObservedStep, ranks: Sequence[ObservedStep]) -> Place | None:
    """The first input or output whose values differ, among those of layers that the ranks call as often."""
    expected, *of_ranks = map(_group_calls, (alone, *ranks))
    counts: Counter[Place] = Counter()
    for place, whole in alone.arrays:
        calls = [own[place] for own in of_ranks if place in own]
        is_aligned = {len(own) for own in calls} == {len(expected[place])}
        if is_aligned and _compare(whole, [own[counts[place]] for own in calls]) == "values":
            return place
        counts[place] += 1
    return None


def _group_calls(step: ObservedStep) -> dict[Place, list[list[RowSums]]]:
    calls: dict[Place, list[list[RowSums]]] = {}
    for place, arrays in step.arrays:
        calls.setdefault(place, []).append(arrays)
    return calls


def _describe(place: Place) -> tuple[str, str]:
    gather = "compute that from nnlo.gather() of the rows"
    if place.is_input and place.is_model:
        return (
            f"in the loop before the model {place.layer}, which mixes or scales the samples of each part by themselves",
            f"move that into collate_fn and give collate_whole=True, or {gather}",
        )
    if place.is_batch_norm and not place.is_input:
        return (
            f"in the layer {place.layer}, which normalises each part by itself",
            "give sync_batchnorm=True (--sync-batchnorm), and in a loop prepare the layer's model",
        )
    where = f"{'before' if place.is_input else 'in'} the {'model' if place.is_model else 'layer'} {place.layer}"
    return (
        f"{where}, where the rows of a batch depend on each other",
        f"{gather}; if your batches have time first, put the samples first, since nnlo cuts the first axis",
    )


def _compare(whole: Sequence[RowSums], parts: Sequence[Sequence[RowSums]]) -> str | None:
    """Whether the ranks' arrays, joined, differ from those of one process in their "values" or "shapes"."""
    if any(len(arrays) != len(whole) for arrays in parts):  # a list with arrays for each sample
        return None
    faults = {_compare_array(array, pieces) for array, *pieces in zip(whole, *parts, strict=True)}
    return "values" if "values" in faults else "shapes" if "shapes" in faults else None


def _compare_array(whole: RowSums, pieces: Sequence[RowSums]) -> str | None:
    """Rows beyond those of the whole are padding, or copies of an array that all ranks have."""
    if all(piece.shape[1:] == whole.shape[1:] for piece in pieces):
        sums = np.concatenate([piece.sums for piece in pieces])[: len(whole.sums)]
    elif sum(math.prod(piece.shape) for piece in pieces) == math.prod(whole.shape):  # the samples are on another axis
        sums = np.array([sum(piece.sums.sum() for piece in pieces)])
        whole = RowSums(whole.shape, whole.sums.sum(keepdims=True))
    else:
        return "shapes"
    if sums.shape != whole.sums.shape:
        return "shapes"
    return "values" if _distance(np.sort(whole.sums), np.sort(sums)) > _TOLERANCE else None
