"""Finds where the ranks' gradients begin to differ from the single-process run's, and suggests a fix.

A fix (a "cure") is named only for a cause that the records show. The check knows these causes:

- Random numbers for the whole batch that differ between ranks, and mixup within a local batch.
- Datasets or constants that differ between ranks, and data that depend on their reader.
- A `collate_fn` that pads or mixes each local batch or micro-batch.
- BatchNorm with local statistics, and other code that relates samples to each other, such as `x - x.mean(0)`.
- A loss that is not a mean over samples, or a loss or learning rate that is scaled by the world size.
- A step that clips or scales its local gradient.
- A gather that reorders rows, repeats a tensor that every rank has whole, or joins indices that each rank counts from
  zero.
- A derivative of gathered rows, as for a gradient penalty.

A second cause that the check can neither confirm nor rule out is added to the answer after "; or".

Indices that each local batch counts from zero, such as the `edge_index` of a batch of graphs, differ from those of the
global batch in every correct script. The check does not report them unless the script gathers them.

Tensors that are padded to different lengths on one axis are compared at its first and its last position, and
one of these has to agree. A difference at other positions shows only in a later layer, such as one that pools them. If
the layer agrees for the local batch that is padded as much as the global batch, the padding is the cause. If it differs
there too, the samples depend on each other. Where neither can be told, as in the loss, the padding is named as a
possibility. A `PackedSequence` is compared sample by sample.

With `micro_batch`, the check finds a `collate_fn` that mixes or pads the samples of each micro-batch, and names
`collate_whole=True`. If the local batches happen to end where micro-batches end, as always with `micro_batch=1`, both
runs have the same micro-batches, and the answer is "the same". A further line then names such a `collate_fn`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from nnlo.check.arrays import Match, are_close, compare_all, is_part_of
from nnlo.check.batches import compare_batches, compare_samples, explain_batch, is_padded
from nnlo.check.constants import find_own_constants
from nnlo.check.finding import (
    GATHER_LOSS,
    SEED_RANKS,
    Finding,
    can_collate_whole,
    fit_to_script,
    list_some,
    name_collation_cure,
)
from nnlo.check.randomness import find_batch_draws, list_reading_scopes
from nnlo.check.record import (
    DrawKind,
    Event,
    GatherCall,
    LayerCall,
    LossCall,
    ObservedStep,
    Place,
    Record,
    Rereading,
    Source,
)

_GATHER_ROWS = "compute that from nnlo.gather() of the rows"
_DRAW_CURES = {
    Source.WORKER: "draw within `with nnlo.same_random():`",
    Source.SCRIPT: "seed all ranks alike, and draw no noise for the samples of a part from the same numbers before it",
    Source.GENERATOR: "draw within `with nnlo.same_random():`, and without a generator of your own",
}


class _Meeting(NamedTuple):
    """A layer call, gather or loss of the single-process run, paired with the same event on the ranks."""

    event: Any
    of_ranks: list[Any]
    matches: list[Match]  # for each array of the event

    @property
    def gathered(self) -> list[Match]:
        """For an `nnlo.gather` call, how each result on the ranks matches the single-process run's result."""
        return compare_all(self.event.gathered, [call.gathered for call in self.of_ranks])

    def is_used(self, index: int) -> bool:
        """Return whether a gradient has flowed through the event's array number `index` on any rank."""
        arrays = (call.gathered if isinstance(call, GatherCall) else call.arrays for call in self.of_ranks)
        return any(own[index].is_used for own in arrays)

    def agrees_on(self, rank: int, ranks: int) -> bool | None:
        """Return whether a rank has its rows of the arrays that differ; None if that cannot be told."""
        if len(self.of_ranks) < ranks:
            return None
        pairs = zip(self.event.arrays, self.of_ranks[rank].arrays, self.matches, strict=True)
        answers = {is_part_of(whole, piece) for whole, piece, match in pairs if match is Match.VALUES}
        return None if answers <= {None} else False not in answers


def describe_draws(lines: Mapping[str, Source]) -> Finding:
    """Return the diagnosis that these source `lines` draw for the whole batch, with other numbers on each rank."""
    return Finding(
        f"in {' and in '.join(lines)}, where each rank draws other random numbers for the whole batch",
        "; ".join(dict.fromkeys(_DRAW_CURES[source] for source in lines.values())),
    )


def locate(alone: Record, ranks: Sequence[Record], step: int, rereading: Rereading) -> Finding:
    """Return where in `step` the `ranks` begin to differ from the single-process run (`alone`), and the fix.

    It examines the batch, the layers, the loss and the backward pass. Call it for a step whose gradients differ, if
    neither random draws for the whole batch nor a state of the dataset or `collate_fn` explain that.
    """
    return fit_to_script(_find_cause(alone, ranks, step, rereading), ranks)


def _find_cause(alone: Record, ranks: Sequence[Record], step: int, rereading: Rereading) -> Finding:
    in_batches = compare_batches(alone, ranks)
    is_in_batch = Match.VALUES in in_batches
    if Match.SHAPES in in_batches or not in_batches:
        is_in_batch |= not all(compare_samples(alone, ranks))
    if "micro_batch" in alone.options and not alone.options & {"collate_whole", "fixed_micro_batches"}:
        in_batches |= rereading.pieces
        is_in_batch |= Match.VALUES in rereading.pieces
    if in_batches & {Match.SHAPES, Match.SCALARS}:
        is_in_batch |= bool(find_batch_draws(list_reading_scopes(alone, ranks)))
    constants = find_own_constants(alone, ranks)
    if "fixed_micro_batches" in alone.options:  # where only the script's own state can differ
        ruled_out = (
            "the parts, and random numbers in the dataset and global ones in a micro-batch; but not a draw in the loop "
            "outside run.accumulate(), nor a generator or a counter that the step holds"
        )
        place = "in the batch" if is_in_batch else "in the step, whose batch agrees"
        return _add_constants(Finding(place, ruled_out=ruled_out), constants)
    if is_in_batch:
        return explain_batch(alone, ranks, rereading)
    has_padding = is_padded(in_batches, alone)
    meetings = list(_meet(alone.steps[step], [record.steps[step] for record in ranks]))
    if "micro_batch" in alone.options and not any(isinstance(meeting.event, LayerCall) for meeting in meetings):
        finding = Finding("in the step", ruled_out="the batch; for the layer and the cure, check without micro_batch")
        if has_padding:
            finding = finding._replace(cure="for the layer, check without micro_batch")
            finding = _add_padding(finding, alone, "micro-batch")
        return _add_constants(finding, constants)
    first = next((index for index, meeting in enumerate(meetings) if _differs(meeting)), None)
    finding_in_loss = _find_loss_fault(meetings[:first], constants)  # whose gradient may change the layers after it
    if first is not None and not finding_in_loss:
        longest = _find_longest(alone, ranks, step) if has_padding else None
        finding = _explain_forward(meetings[: first + 1], alone, len(ranks), constants, has_padding, longest)
        if getattr(meetings[first].event.place, "is_batch_norm", False):
            return finding
    else:
        has_changes = any(record.steps[step].has_changed_gradients for record in ranks)
        finding = finding_in_loss or _explain_backward(meetings, alone, constants, has_changes)
        if finding.is_in_backward and not finding.cure:
            return finding
        layers = [meeting for meeting in meetings if isinstance(meeting.event, LayerCall)]
        if has_padding and (not layers or Match.SHAPES in layers[-1].matches):
            finding = _add_padding(finding, alone)
    return _find_permutation(ranks[-1].steps[step]) or finding


def _find_permutation(step: ObservedStep) -> Finding | None:
    for line, draws in step.randomness.draws.items():
        for draw in draws:
            if draw.kind is DrawKind.PERMUTATION:
                further = "" if draw.source is Source.SCRIPT else f", and {_DRAW_CURES[draw.source]}"
                place = f"in {line}, where each rank permutes only its part of the batch"
                return Finding(place, f"permute nnlo.gather() of the rows{further}")
    return None


def _meet(alone: ObservedStep, ranks: Sequence[ObservedStep]) -> Iterator[_Meeting]:
    """Pair each layer call, gather and loss of the single-process step (`alone`) with the ranks' same event.

    An event is skipped if the ranks reach its place another number of times. Ranks that never reach the place, as when
    they have no samples, are left out of the pair.
    """
    by_place: list[dict[Place | str, list[Event]]] = [{} for _ in (alone, *ranks)]
    for groups, step in zip(by_place, (alone, *ranks), strict=True):
        for event in step.events:
            groups.setdefault(event.place, []).append(event)
    expected, *of_ranks = by_place
    counts: Counter[Place | str] = Counter()
    for event in alone.events:
        calls = [own[event.place] for own in of_ranks if event.place in own]
        if {len(own) for own in calls} == {len(expected[event.place])}:
            events: list[Any] = [own[counts[event.place]] for own in calls]
            matches = [] if isinstance(event, LossCall) else compare_all(event.arrays, [own.arrays for own in events])
            yield _Meeting(event, events, matches)
        counts[event.place] += 1


def _differs(meeting: _Meeting) -> bool:
    """Return whether the ranks' values at this event differ from the single-process run's.

    A gathered tensor counts only if a gradient flows through it, and not if it is merely logged.
    """
    is_gather = isinstance(meeting.event, GatherCall)
    return any(
        match is Match.VALUES and (not is_gather or meeting.is_used(index))
        for index, match in enumerate(meeting.matches)
    )


# Further possible causes.


def _add_constants(finding: Finding, constants: Sequence[str]) -> Finding:
    """Add that the ranks' own `constants` may be the cause. Until they agree, no other cure is sure."""
    if not constants:
        return finding
    place = f"{finding.place}; or in {list_some(constants)}, which each rank has drawn for itself"
    return finding._replace(place=place, cure=f"{SEED_RANKS}; then check again")


def _add_padding(finding: Finding, alone: Record, unit: str = "part") -> Finding:
    """Add that the padding may be the cause. It is harmless only if the model and the loss mask it."""
    cure = f"unless the model and the loss mask the padding, {name_collation_cure(alone)}"
    place = f"{finding.place}; or in the batch, where each {unit} is padded by itself"
    return finding._replace(place=place, cure="; ".join(filter(None, (finding.cure, cure))))


def _find_longest(alone: Record, ranks: Sequence[Record], step: int) -> int | None:
    """Return a rank whose parts in this step are padded as the whole batches are, if there is one."""
    numbers = slice(alone.steps[step - 1].batches if step else 0, alone.steps[step].batches)
    whole, *parts = (
        [array.shape[1:] for batch in record.batches[numbers] for array in batch] for record in (alone, *ranks)
    )
    return parts.index(whole) if whole and whole in parts else None


# The forward pass.


def _explain_forward(
    meetings: Sequence[_Meeting],
    alone: Record,
    ranks: int,
    constants: Sequence[str],
    has_padding: bool,
    longest: int | None,
) -> Finding:
    """Return the diagnosis for a forward pass that differs; `meetings` must end with the first event to differ.

    The ranks whose rows agree there tell the causes apart. Rank 0 has the constants of the single process, and the
    rank `longest` has its padding. But if the rows of a batch depend on each other, these ranks differ too.
    """
    last = meetings[-1]
    where = _describe_place(last.event)
    is_first_right = last.agrees_on(0, ranks)
    is_longest_right = None if longest is None else last.agrees_on(longest, ranks)
    if is_first_right and constants:
        return Finding(f"{where}, where each rank has drawn its own {list_some(constants)}", SEED_RANKS)
    if is_longest_right:
        mask = "mask the padding in the model, and give a mean over tokens its samples="
        cure = f"{mask}; or {name_collation_cure(alone)}"
        return Finding(f"{where}, which agrees only for the part that is padded as much as the whole batch", cure)
    if is_first_right:
        ruled_out = "the batch and the layers before it; but not a value that differs between the ranks"
        finding = _find_gather_fault(meetings[:-1]) or Finding(f"{where}, which agrees on rank 0", ruled_out=ruled_out)
    else:
        finding = _explain_values(meetings, alone)
    if has_padding and (is_longest_right is None or not finding.cure):
        finding = _add_padding(finding, alone)
    return _add_constants(finding, constants) if is_first_right is None else finding


def _describe_place(event: LayerCall | GatherCall) -> str:
    if isinstance(event, GatherCall):
        return f"before the gather in {event.place}"
    place = event.place
    if place.is_model:
        return f"{'in the loop before' if place.is_input else 'in'} the model {place.layer}"
    return f"{'before' if place.is_input else 'in'} the layer {place.layer}"


def _explain_values(meetings: Sequence[_Meeting], alone: Record) -> Finding:
    """Return the diagnosis for values that differ on all ranks, in the last of these `meetings`."""
    *earlier, last = meetings
    place = last.event.place
    where = _describe_place(last.event)
    since = 0
    if isinstance(last.event, LayerCall):
        if place.is_batch_norm and not place.is_input:
            return _explain_norm(where, place, alone)
        since = _find_start(earlier, place)
    if finding := _find_gather_fault(earlier):
        return finding
    if gathers := [meeting.event for meeting in earlier[since:] if isinstance(meeting.event, GatherCall)]:
        ruled_out = f"the batch, the layers before it, and the rows gathered in {gathers[-1].place}"
        return Finding(where, ruled_out=ruled_out)
    where += ", where the rows of a batch depend on each other"
    if isinstance(last.event, GatherCall):
        return Finding(where, "move that line before the code that relates the rows")
    if place.is_time_first and not place.is_input:
        cure = "if your batches have time first, put the samples first, since nnlo cuts the first axis"
        return Finding(f"{where}, since it takes the first axis for time", f"give it batch_first=True; {cure}")
    if place.is_input and place.is_model and "collate_whole" not in alone.options and can_collate_whole(alone):
        return Finding(where, f"{_GATHER_ROWS}, or move it into collate_fn and {name_collation_cure(alone)}")
    return Finding(where, _GATHER_ROWS)


def _find_start(earlier: Sequence[_Meeting], place: Place) -> int:
    """Return the index of the event in `earlier` at which the code that computes `place` begins, or 0.

    For a layer's output, that event is the layer's input. For a layer's input, it is the previous layer event.
    """
    starts = (
        index
        for index, (event, *_) in enumerate(earlier)
        if isinstance(event, LayerCall) and (place.is_input or event.place == place._replace(is_input=True))
    )
    return max(starts, default=0)


def _explain_norm(where: str, place: Place, alone: Record) -> Finding:
    cures = [] if "sync_batchnorm" in alone.options else ["give sync_batchnorm=True (--sync-batchnorm)"]
    cures += [] if place.is_prepared else ["prepare the layer's model"]
    if place.has_own_forward:  # sync_batchnorm takes over only the calls of F.batch_norm
        synced = f"if its forward calls F.batch_norm, {', and '.join(cures)}; else " if cures else ""
        cures = [f"{synced}compute its statistics from nnlo.gather() of the rows"]
    if cures:
        return Finding(f"{where}, which normalises each part by itself", ", and ".join(cures))
    return Finding(where, ruled_out="the layer's input, which agrees, and a missing sync_batchnorm")


def _find_gather_fault(meetings: Sequence[_Meeting]) -> Finding | None:
    """Return a diagnosis for the first `nnlo.gather` with a right input but a wrong result or gradient, or None."""
    for meeting in meetings:
        if not isinstance(meeting.event, GatherCall):
            continue
        line = meeting.event.place
        if any(call.has_derivative for call in meeting.of_ranks):
            place = f"in a derivative through the rows gathered in {line}, to which each rank adds its own copy"
            return Finding(place, "take the derivative before that line, from the rows of the part")
        for index, (given, gathered) in enumerate(zip(meeting.matches, meeting.gathered, strict=False)):
            if given is Match.PARTS and gathered is Match.REORDERED:
                return Finding(
                    f"in {line}, whose gathered rows are in another order than in one process: rank after rank",
                    "if a tensor holds several views of the samples, pass them as a tuple, and join them afterwards",
                )
            if given is Match.RENUMBERED and gathered is not Match.COPIES:
                place = f"in {line}, which joins indices that each part counts from zero"
                return Finding(place, "compute the indices after that line, for the rows of the whole batch")
            if given is Match.COPIES and gathered is not Match.COPIES and meeting.is_used(index):
                place = f"in {line}, which joins the copies of a tensor that every rank has whole"
                return Finding(place, "leave that tensor out of the call")
    return None


# The loss and the backward pass.


def _find_loss_fault(meetings: Sequence[_Meeting], constants: Sequence[str]) -> Finding | None:
    """Return a diagnosis for the first loss whose value over all ranks is not the single-process loss, or None.

    Pass only the events before the first tensor that differs, so that the cause lies in the loss itself.
    """
    start = 0
    for index, (loss, of_ranks, _) in enumerate(meetings):
        if isinstance(loss, LossCall):
            if not are_close(loss.value, _combine([own.value for own in of_ranks], of_ranks)):
                return _explain_value_of_loss(meetings[:index], meetings[start:index], loss, of_ranks, constants)
            start = index
    return None


def _explain_backward(
    meetings: Sequence[_Meeting], alone: Record, constants: Sequence[str], has_changes: bool
) -> Finding:
    """Return the diagnosis for gradients that differ although all recorded activations and losses agree.

    `has_changes` says that a manual step has changed the gradients before they were averaged.
    """
    has_loss = any(isinstance(meeting.event, LossCall) for meeting in meetings)
    gathers = [meeting for meeting in meetings if isinstance(meeting.event, GatherCall)]
    if has_loss:  # so only a derivative among the faults of a gather can matter
        gathers = [meeting for meeting in gathers if any(call.has_derivative for call in meeting.of_ranks)]
    if finding := _find_gather_fault(gathers):
        return finding
    if has_changes:
        place = "between backward() and step(), where each rank clips or scales the gradient of its own part"
        cure = "call nnlo.average_gradients(optimizer) right after backward(); then check again"
        return Finding(place, cure, is_in_backward=True)
    if "compress" in alone.options:
        return Finding("in the exchange, since compress is lossy", "drop compress for the check", is_in_backward=True)
    if has_loss:
        ruled_out = "the batch, the layers' outputs and the value of the loss, which agree"
        return _add_constants(Finding("in the backward pass", ruled_out=ruled_out, is_in_backward=True), constants)
    cure = "" if gathers else "unless the loss is a mean over samples, compute it from nnlo.gather() of the rows"
    ruled_out = "the batch and the layers' outputs"
    return _add_constants(Finding("in the loss or the backward pass", cure, ruled_out, is_in_backward=True), constants)


def _combine(values: Sequence[float], losses: Sequence[LossCall]) -> float:
    """Combine one value per rank as training combines the ranks' `losses`: by their sum or their weighted mean."""
    counted = [(value, loss.weight) for value, loss in zip(values, losses, strict=False) if loss.weight]
    if losses[0].is_summed:
        return sum(value for value, _ in counted)
    return sum(value * weight for value, weight in counted) / (sum(weight for _, weight in counted) or 1)


def _explain_value_of_loss(
    earlier: Sequence[_Meeting],
    latest: Sequence[_Meeting],
    loss: LossCall,
    of_ranks: Sequence[LossCall],
    constants: Sequence[str],
) -> Finding:
    """Return the diagnosis for a single-process `loss` that the ranks' losses (`of_ranks`) do not reproduce.

    `earlier` holds all events of the step before this loss, and `latest` only the events since the previous loss.
    """
    values = [own.value for own in of_ranks]
    if loss.is_summed and all(are_close(loss.value, value) for value in values):
        return Finding("in the loss, which every rank has whole, and which is added up", "drop reduction='sum'")
    if finding := _find_scalar(earlier, of_ranks) or _find_gather_fault(earlier):
        return finding
    if gathers := _list_gathers_for_loss(latest):
        place = f"in the loss, after the rows gathered in {gathers[-1].event.place}"
        if not all(are_close(values[0], value) for value in values):
            place += ": the ranks' losses differ, so a term depends on the part, as on its size or on a scalar of it"
        ruled_out = "the batch, the layers' outputs, and the gathered rows and their order, which agree"
        return _add_constants(Finding(place, ruled_out=ruled_out), constants)
    is_sum = not loss.is_summed and are_close(loss.value, sum(values))
    scaled = (_combine(values, of_ranks) * len(values) ** power for power in (1, -1))
    if not (loss.is_summed or is_sum) and any(are_close(loss.value, value) for value in scaled):
        place = "in the loss, which is multiplied or divided by the number of ranks"
        return Finding(place, "drop that factor, since nnlo weighs the parts itself")
    place = f"in the loss, which is {'a sum and ' if is_sum else ''}no mean over the samples of a part"
    if constants and not is_sum:
        return _add_constants(Finding("in the loss, which may be no mean over the samples"), constants)
    if of_ranks[0].is_of_fit:
        return Finding(place, GATHER_LOSS)
    cure = "compute the loss from the whole batch, by output, y = nnlo.gather((model(x), y))"
    if loss.is_summed:
        return Finding("in the loss, whose parts do not add up to that of one process", f"{cure}, without reduction=")
    if is_sum:
        return Finding(place, f"{cure}; or in a loop, give run.backward() reduction='sum'")
    return Finding(place, f"{cure}; or give a mean over other items its divisor as samples=")


def _list_gathers_for_loss(meetings: Sequence[_Meeting]) -> list[_Meeting]:
    """Return the `nnlo.gather` calls whose results feed the loss and receive a gradient.

    A gather inside a layer is left out if that layer returns only the worker's own rows again.
    """
    gathers: dict[int, _Meeting] = {}
    for index, meeting in enumerate(meetings):
        event, _, matches = meeting
        if isinstance(event, GatherCall) and any(map(meeting.is_used, range(len(matches)))):
            gathers[index] = meeting
        elif gathers and isinstance(event, LayerCall) and not event.place.is_input and Match.PARTS in matches:
            start = _find_start(meetings[:index], event.place)
            gathers = {position: gather for position, gather in gathers.items() if position < start}
    return list(gathers.values())


def _find_scalar(meetings: Sequence[_Meeting], losses: Sequence[LossCall]) -> Finding | None:
    """Return a diagnosis if the loss uses a scalar output that each rank computes from its own samples alone.

    A scalar that is a mean over samples is not reported, since averaging over the ranks reproduces it.
    """
    for meeting in meetings:
        event, of_ranks, matches = meeting
        for index in (index for index, match in enumerate(matches) if match is Match.SCALARS):
            whole, *parts = (float(np.sum(call.arrays[index].values)) for call in (event, *of_ranks))
            if meeting.is_used(index) and not are_close(whole, _combine(parts, losses)):
                where = f"in {event.place}" if isinstance(event, GatherCall) else f"of {event.place.layer}"
                return Finding(
                    f"in a scalar among the outputs {where}, which each rank computes from its part, and is no mean",
                    "where that scalar is computed, compute it from nnlo.gather() of the rows",
                )
    return None
