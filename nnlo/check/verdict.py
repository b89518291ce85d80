"""Compares the record of the single-process run with the ranks' records, and words the verdict.

To rule out rounding and chance, the check runs the script in one process up to four more times after it has found a
difference. Rounding may explain a difference if weights that are disturbed by a relative 1e-15 move the gradient at
least a tenth as far as the ranks differ.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from nnlo.check.arrays import TOLERANCE, ZERO, Match, measure_distance
from nnlo.check.batches import blame_state, compare_batches, is_padded, may_be_read_otherwise
from nnlo.check.causes import describe_draws, locate
from nnlo.check.finding import Finding, name_collation_cure
from nnlo.check.randomness import find_batch_draws, find_doubt, find_lines, list_reading_scopes, list_step_scopes
from nnlo.check.record import DrawKind, Record, Rereading
from nnlo.text.formatting import pluralize

SAME = 0
DIFFERS = 1
WRONG_USE = 2
CANNOT_TELL = 3

#: The most reruns with perturbed weights. A single rerun misses a ReLU input at zero half of the time.
DISTURBED_RUNS = 3
#: Relative distances up to this may be the rounding of float32 in code that torch does not run.
_DOUBTFUL = 1e-6
#: A difference counts as rounding if it is at most this many times what perturbing the weights causes.
_ROUNDING_FACTOR = 10
_OMISSIONS = ("later steps", "validation", "callbacks", "changes from your original script")

_IN_FIRST_WEIGHTS = Finding(
    "in the weights before the first step", "initialise them without regard to the ranks or the part"
)
_IN_UPDATE = Finding(
    "in the update of the step before, whose gradients agree",
    "let neither the learning rate nor any other change of the weights depend on the ranks or the part",
)

#: Repeats the single-process run. An argument other than 0 selects a perturbation of the weights by 1e-15.
Repeat = Callable[[int], Record]
#: Repeats the single-process run with two calls of the dataset and of `collate_fn` for each input.
Reread = Callable[[], Rereading]


class Judgement(NamedTuple):
    code: int
    text: str


def judge_failure(record: Record, where: str, draws: Finding | None = None) -> Judgement:
    """Return the exit code and message for a run that has ended early; `where` is "in one process" or the rank."""
    if record.is_own_error:
        fault = f"{where}, nnlo check has an error in its own code ({record.failure})"
        return Judgement(CANNOT_TELL, f"cannot tell: {fault}: compare the weights of real runs instead")
    text = f"{where}, the script {record.failure}"
    if record.is_wrong_use:
        return Judgement(WRONG_USE, f"nnlo check: {text}")
    if draws and record.is_found_by_nnlo:
        return Judgement(DIFFERS, f"differs: {text}\n{draws}")
    return Judgement(CANNOT_TELL, f"cannot tell: {text}" + (f"\nunless it has another cause, {draws}" if draws else ""))


def find_draws_before_failure(alone: Record, ranks: Sequence[Record]) -> Finding | None:
    """After a rank has failed, return a diagnosis if the ranks drew different numbers for the batch in that step.

    Such draws can send the ranks down different branches, for example to tensors of different shapes.
    """
    number = min(len(record.steps) for record in ranks)
    drawn = [record.unfinished for record in ranks if len(record.steps) == number]
    lines = find_batch_draws([step.randomness, *drawn] for step in alone.steps[number : number + 1])
    return describe_draws(lines) if lines else None


def judge(alone: Record, ranks: Sequence[Record], repeat: Repeat, reread: Reread) -> Judgement:
    """Compare the `ranks` with the single-process run (`alone`), and return the exit code and message.

    No run may have failed. `repeat` reruns the single process, to tell a real difference from chance or rounding.
    `reread` is called at most once.
    """
    distances = _measure(alone, ranks)
    first = next((number for number, pair in enumerate(distances) if max(pair) > TOLERANCE), None)
    if not all(np.isfinite(step.gradient).all() for step in alone.steps[: None if first is None else first + 1]):
        return Judgement(CANNOT_TELL, "cannot tell: the gradient is not finite, even in one process")
    if first is not None:
        rereading = reread() if may_be_read_otherwise(alone, ranks) else Rereading()
        code, text = _judge_difference(alone, ranks, first, repeat, rereading)
        return Judgement(code, f"{text}\n{_describe_omissions(alone)}")
    if {len(record.steps) for record in ranks} != {len(alone.steps)}:
        cure = "let no condition of the loop depend on the ranks or the part"
        return Judgement(DIFFERS, f"differs: the script takes other numbers of steps {_compared(ranks)}\ncure: {cure}")
    if max(np.linalg.norm(step.gradient) for step in alone.steps) < ZERO:
        return Judgement(CANNOT_TELL, "cannot tell: all gradients are zero, even in one process: try more --steps")
    largest = max(max(pair) for pair in distances)
    steps = pluralize(len(distances), "step")
    lines = [f"the same: the gradients of {steps} agree {_compared(ranks)}, to {largest:.0e}"]
    reading_scopes = list_reading_scopes(alone, ranks)
    scopes = [*list_step_scopes(alone, ranks), *reading_scopes]
    taken_out = sorted(alone.taken_out)  # what the check has disabled or made equal, such as dropout
    if places := find_lines(scopes, DrawKind.ROWS):
        taken_out.append(f"each sample's noise in {' and in '.join(places)}")
    if places := find_lines(scopes, DrawKind.CONSTANT):
        taken_out.append(f"the noise in {' and in '.join(places)}, which was constant")
    if taken_out:
        lines.append(f"taken out: {'; '.join(taken_out)}; real runs differ by that")
        if places := find_lines(reading_scopes, DrawKind.ROWS, DrawKind.CONSTANT):
            lines[-1] += f"; for equal noise in {' and in '.join(places)}, {name_collation_cure(alone)}"
    if alone.fixed_size:
        samples = pluralize(alone.fixed_size, "sample")
        lines.append(f"with fixed micro-batches, BatchNorm and padding see {samples} at a time, in one process too")
    elif _has_untested_collation(alone, ranks, reread):
        lines.append(
            "collate_fn makes something else of a micro-batch than of the whole batch, and both runs had the same "
            f"micro-batches: unless the model and the loss ignore that, {name_collation_cure(alone)}"
        )
    idle = [f"a later effect of each rank's own draw in {line}" for line in find_batch_draws(scopes)]
    return Judgement(SAME, "\n".join([*lines, _describe_omissions(alone, idle)]))


def _has_untested_collation(alone: Record, ranks: Sequence[Record], reread: Reread) -> bool:
    """Return whether the collation depends on the micro-batches, which the ranks happen to cut as one process does."""
    if "micro_batch" not in alone.options or "collate_whole" in alone.options or not alone.reading:
        return False
    if any(record.has_other_micro_batches for record in ranks):
        return False
    return not reread().pieces.isdisjoint({Match.VALUES, Match.SHAPES})


def _suggest_whole_collation(alone: Record, ranks: Sequence[Record]) -> str:
    """Return a line with a cure for draws that cannot be aligned, if they come from collating each part; else ""."""
    if "collate_whole" not in alone.options and find_doubt(list_reading_scopes(alone, ranks)):
        return f"\ncure: each part of a batch is read with other random numbers, so {name_collation_cure(alone)}"
    if is_padded(compare_batches(alone, ranks), alone):
        return f"\ncure: the parts are padded to different lengths, so {name_collation_cure(alone)}"
    return ""


def _compared(ranks: Sequence[Record]) -> str:
    return f"on {len(ranks)} ranks and in one process"


def _describe_omissions(alone: Record, further: Sequence[str] = ()) -> str:
    return f"not covered: {', '.join((*further, *alone.omissions, *_OMISSIONS))}"


def _measure(alone: Record, others: Sequence[Record]) -> list[tuple[float, float]]:
    """Return, for each common step, the largest relative distances from run `alone`: (of weights, of gradients)."""
    return [
        (
            max(measure_distance(step.weights, other.weights) for other in steps),
            max(measure_distance(step.gradient, other.gradient) for other in steps),
        )
        for step, *steps in zip(*(record.steps for record in (alone, *others)), strict=False)
    ]


def _judge_difference(
    alone: Record, ranks: Sequence[Record], first: int, repeat: Repeat, rereading: Rereading
) -> Judgement:
    """Return the verdict for ranks that differ from the single-process run from step `first` on.

    After that step the ranks were given the single process's random numbers. So if later steps agree, draws are the
    cause.
    """
    distances = _measure(alone, ranks)
    scopes = list_step_scopes(alone, ranks)
    draws = find_batch_draws(scopes[: first + 1])
    is_at_same_batch = len({record.steps[first].batches for record in (alone, *ranks)}) == 1  # or a draw skips some
    aligned = _list_aligned_steps(alone, list(draws), first, len(distances)) if draws and is_at_same_batch else range(0)
    step = next((number for number in aligned if max(distances[number]) > TOLERANCE), first)
    is_of_weights = distances[step][0] > TOLERANCE
    distance = distances[step][0 if is_of_weights else 1]
    size = f"by {distance:.2g} of their length" if math.isfinite(distance) else "in kind or are not finite"
    fact = f"the {'weights' if is_of_weights else 'gradients'} of step {step + 1} differ {size} {_compared(ranks)}"
    confirm = partial(_judge_by_repeating, alone, repeat, step, distance, fact)
    if not is_of_weights and (finding := blame_state(alone, ranks, rereading)):
        if any(state.is_generator for state in (rereading.dataset, rereading.collate_fn) if state):
            return Judgement(DIFFERS, f"differs: {fact}\n{finding}")
        # What looks like a cursor may be a generator that each call makes without a seed.
        return confirm(finding)
    if draws and step == first:
        finding = describe_draws(draws)
    elif is_of_weights:
        finding = _IN_UPDATE if step else _IN_FIRST_WEIGHTS
    else:
        finding = locate(alone, ranks, step, rereading)
    if draws and step == first and (aligned or not is_at_same_batch):
        return Judgement(DIFFERS, f"differs: {fact}\n{finding}")
    doubt = find_doubt([*scopes[aligned.start : step + 1], *list_reading_scopes(alone, ranks)])
    if doubt and "fixed_micro_batches" not in alone.options:
        doubt += "; the check aligns more without micro_batch" if "micro_batch" in alone.options else ""
        cure = _suggest_whole_collation(alone, ranks)
        return Judgement(CANNOT_TELL, f"cannot tell: {fact}, but {doubt}\nit begins {finding.place}{cure}")
    return confirm(finding)


def _list_aligned_steps(alone: Record, lines: Sequence[str], first: int, steps: int) -> range:
    """Return the steps after `first` in which all source `lines` have redrawn, with equal numbers in all runs.

    The range begins at the step by which each line has drawn again, and is empty if a line never does.
    """
    waiting = set(lines)
    for number in range(first + 1, steps):
        waiting -= alone.steps[number].randomness.draws.keys()
        if not waiting:
            return range(number, steps)
    return range(0)


def _judge_by_repeating(
    alone: Record, repeat: Repeat, step: int, distance: float, fact: str, finding: Finding
) -> Judgement:
    """Return the verdict on a difference, after rerunning the single process to rule out chance and rounding."""

    def doubt(reason: str) -> Judgement:
        return Judgement(CANNOT_TELL, f"cannot tell: {fact}, but {reason}\nunless that explains it, {finding}")

    for disturbance in range(1, 1 + (DISTURBED_RUNS if finding.is_in_backward else 1)):
        disturbed = repeat(disturbance)
        if disturbed.is_own_error:
            return judge_failure(disturbed, "in one process")
        if disturbed.failure:
            return doubt(f"when it runs in one process again, the script {disturbed.failure}")
        if (moved := _measure_up_to(alone, disturbed, step)) <= TOLERANCE:
            continue
        if _measure_up_to(alone, repeat(0), step) > TOLERANCE:
            reason = "two runs in one process differ too: give every generator a fixed seed, and resume from no file"
            return Judgement(CANNOT_TELL, f"cannot tell: {fact}, but {reason}")
        moves_forward_pass = (
            step < len(disturbed.steps) and not locate(alone, [disturbed], step, Rereading()).is_in_backward
        )
        if moved * _ROUNDING_FACTOR >= distance and (finding.is_in_backward or moves_forward_pass):
            reason = f"in one process, a disturbance of 1e-15 moves them by {moved:.2g}, as at the kink of a ReLU"
            return Judgement(CANNOT_TELL, f"cannot tell: rounding: {fact}, but {reason}")
    if distance < _DOUBTFUL:
        return doubt("that may be rounding, if the script computes in float32 outside torch")
    return Judgement(DIFFERS, f"differs: {fact}\n{finding}")


def _measure_up_to(alone: Record, again: Record, step: int) -> float:
    return max((max(pair) for pair in _measure(alone, [again])[: step + 1]), default=math.inf)
