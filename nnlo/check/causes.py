"""Finds where the difference of a step's gradients begins. A cure is named only for a cause that the records show."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from nnlo.check.arrays import Match, Summary, are_close, compare_all
from nnlo.check.randomness import find_batch_draws, list_reading_scopes
from nnlo.check.record import DrawKind, Event, GatherCall, LayerCall, LossCall, ObservedStep, Place, Record, Source

_COLLATE_WHOLE = "give collate_whole=True (--collate-whole)"
_IN_PADDING = "in the batch, where each part is padded by itself"
_GATHER_ROWS = "compute that from nnlo.gather() of the rows"
_DRAW_CURES = {
    Source.WORKER: "draw within `with nnlo.same_random():`",
    Source.SCRIPT: "seed all ranks alike, and draw no noise for the samples of a part from the same numbers before it",
    Source.GENERATOR: "draw within `with nnlo.same_random():`, and without a generator of your own",
}


class Finding(NamedTuple):
    """Where a difference begins.

    Attributes:
        place: Continues "it begins".
        cure: The cure, if the check has seen the cause.
        ruled_out: What agrees, for a finding without a cure.
        is_in_backward: Whether all values of the forward pass agree, as far as the check has seen them.
    """

    place: str
    cure: str = ""
    ruled_out: str = ""
    is_in_backward: bool = False

    def __str__(self) -> str:
        return f"it begins {self.place}\n{f'cure: {self.cure}' if self.cure else f'ruled out: {self.ruled_out}'}"


class _Meeting(NamedTuple):
    """An event of one process, the same event on the ranks that have it, and how their arrays match."""

    event: Any
    of_ranks: list[Any]
    matches: list[Match]

    @property
    def gathered(self) -> list[Match]:
        """For a gather, how its results match."""
        return compare_all(self.event.gathered, [call.gathered for call in self.of_ranks])

    def is_used(self, index: int) -> bool:
        """Whether a gradient has flowed through an array on any rank."""
        arrays = (call.gathered if isinstance(call, GatherCall) else call.arrays for call in self.of_ranks)
        return any(own[index].is_used for own in arrays)


def describe_draws(lines: Mapping[str, Source]) -> Finding:
    """The finding for draws for the whole batch that differ between the ranks."""
    return Finding(
        f"in {' and in '.join(lines)}, where each rank draws other random numbers for the whole batch",
        "; ".join(dict.fromkeys(_DRAW_CURES[source] for source in lines.values())),
    )


def locate(alone: Record, ranks: Sequence[Record], step: int) -> Finding:
    """Where the difference of a step's gradients begins, unless the draws of the step explain it."""
    batches = list(zip(*(record.batches for record in (alone, *ranks)), strict=False))
    in_batches = {match for whole, *parts in batches for match in compare_all(whole, parts)}
    meetings = list(_meet(alone.steps[step], [record.steps[step] for record in ranks]))
    first = next((index for index, meeting in enumerate(meetings) if _differs(meeting)), None)
    if "fixed_micro_batches" in alone.options:
        return _explain_fixed(is_in_batch=Match.VALUES in in_batches)
    if Match.VALUES in in_batches:
        return _explain_batch(alone, ranks, batches)
    if "micro_batch" in alone.options and not any(isinstance(meeting.event, LayerCall) for meeting in meetings):
        return Finding("in the step", ruled_out="the batch; for the layer and the cure, check without micro_batch")
    if finding := _find_loss_fault(meetings[:first]):  # whose gradient may change the layers after it
        first = None
    else:
        finding = _explain_backward(meetings, alone) if first is None else _explain_values(meetings[: first + 1], alone)
    is_in_norm = first is not None and getattr(meetings[first].event.place, "is_batch_norm", False)
    if is_in_norm or (finding.is_in_backward and not finding.cure):
        return finding
    if in_batches & {Match.SHAPES, Match.SCALARS} and find_batch_draws(list_reading_scopes(alone, ranks)):
        return _explain_batch(alone, ranks, batches)
    if Match.SHAPES in in_batches and Match.RENUMBERED not in in_batches and "collate_whole" not in alone.options:
        finding = _add_padding(finding, meetings) if first is None else Finding(_IN_PADDING, _COLLATE_WHOLE)
    return _find_permutation(ranks[-1].steps[step]) or finding


def _explain_fixed(is_in_batch: bool) -> Finding:
    """With fixed micro-batches, all ranks compute what one process does, unless the script has a state of its own."""
    ruled_out = (
        "the parts, and global random numbers in the dataset and in a micro-batch; but not a draw in the loop outside "
        "run.accumulate(), nor a generator or a counter that the script holds"
    )
    return Finding("in the batch" if is_in_batch else "in the step, whose batch agrees", ruled_out=ruled_out)


def _find_permutation(step: ObservedStep) -> Finding | None:
    for line, draws in step.randomness.draws.items():
        for draw in draws:
            if draw.kind is DrawKind.PERMUTATION:
                further = "" if draw.source is Source.SCRIPT else f", and {_DRAW_CURES[draw.source]}"
                place = f"in {line}, where each rank permutes only its part of the batch"
                return Finding(place, f"permute nnlo.gather() of the rows{further}")
    return None


def _meet(alone: ObservedStep, ranks: Sequence[ObservedStep]) -> Iterator[_Meeting]:
    """The events of one process that the ranks have as often. A rank without samples may have none."""
    expected, *of_ranks = map(_group_events, (alone, *ranks))
    counts: Counter[Place | str] = Counter()
    for event in alone.events:
        calls = [own[event.place] for own in of_ranks if event.place in own]
        if {len(own) for own in calls} == {len(expected[event.place])}:
            events: list[Any] = [own[counts[event.place]] for own in calls]
            matches = [] if isinstance(event, LossCall) else compare_all(event.arrays, [own.arrays for own in events])
            yield _Meeting(event, events, matches)
        counts[event.place] += 1


def _group_events(step: ObservedStep) -> dict[Place | str, list[Event]]:
    events: dict[Place | str, list[Event]] = {}
    for event in step.events:
        events.setdefault(event.place, []).append(event)
    return events


def _differs(meeting: _Meeting) -> bool:
    """Whether rows have other values. What is gathered counts only if it is trained on, and not if it is logged."""
    is_gather = isinstance(meeting.event, GatherCall)
    return any(
        match is Match.VALUES and (not is_gather or meeting.is_used(index))
        for index, match in enumerate(meeting.matches)
    )


# The batch.


def _explain_batch(alone: Record, ranks: Sequence[Record], batches: Sequence[Sequence[list[Summary]]]) -> Finding:
    place = "in the batch, whose parts do not add up to the batch of one process"
    readings = list_reading_scopes(alone, ranks)
    if readings:
        has_other_data = any(not are_close(own.samples, other.samples) for own, *others in readings for other in others)
    else:  # streams and arrays, whose samples the check has not seen
        pairs = (pair for whole, first, *_ in batches for pair in zip(whole, first, strict=False))
        has_other_data = all(_begins_with(*pair) for pair in pairs)
    if has_other_data:
        return Finding(f"{place}: the ranks have other samples", "make or split the data under one seed on all ranks")
    if lines := find_batch_draws(readings):
        cause = f"in {' and in '.join(lines)}, collate_fn draws other random numbers for each part"
        return Finding(f"{place}: {cause}", _COLLATE_WHOLE)
    if "collate_whole" in alone.options:
        return Finding(place, ruled_out="a collate_fn that mixes or pads the samples, since collate_whole is given")
    return Finding(f"{place}: a sample depends on the others that are collated with it", _COLLATE_WHOLE)


def _begins_with(whole: Summary, first: Summary) -> bool:
    return whole.shape[1:] == first.shape[1:] and are_close(whole.sums[: len(first.sums)], first.sums)


def _add_padding(finding: Finding, meetings: Sequence[_Meeting]) -> Finding:
    """For a finding in the loss. Padding that reaches the loss is harmless only if the model and the loss mask it."""
    layers = [meeting for meeting in meetings if isinstance(meeting.event, LayerCall)]
    if layers and Match.SHAPES not in layers[-1].matches:
        return finding
    cure = f"unless the model and the loss mask the padding, {_COLLATE_WHOLE}"
    cures = "; ".join(filter(None, (finding.cure, cure)))
    return finding._replace(place=f"{finding.place}; or {_IN_PADDING}", cure=cures)


# The forward pass.


def _explain_values(meetings: Sequence[_Meeting], alone: Record) -> Finding:
    """The last of these events is the first whose rows have other values."""
    *earlier, last = meetings
    place = last.event.place
    if isinstance(last.event, GatherCall):
        where = f"before the gather in {place}"
        since = 0
    else:
        kind = "model" if place.is_model else "layer"
        where = f"{('in the loop before' if place.is_model else 'before') if place.is_input else 'in'} the {kind} "
        where += place.layer
        if place.is_batch_norm and not place.is_input:
            return _explain_norm(where, place, alone)
        since = _find_start(earlier, place)
    if finding := _find_gather_fault(earlier):
        return finding
    if gathers := [meeting.event for meeting in earlier[since:] if isinstance(meeting.event, GatherCall)]:
        return Finding(
            where, ruled_out=f"the batch, the layers before it, and the rows gathered in {gathers[-1].place}"
        )
    where += ", where the rows of a batch depend on each other"
    if isinstance(last.event, GatherCall):
        return Finding(where, "move that line before the code that relates the rows")
    if place.is_time_first and not place.is_input:
        cure = "if your batches have time first, put the samples first, since nnlo cuts the first axis"
        return Finding(f"{where}, since it takes the first axis for time", f"give it batch_first=True; {cure}")
    if place.is_input and place.is_model and "collate_whole" not in alone.options:
        return Finding(where, f"{_GATHER_ROWS}, or move it into collate_fn and {_COLLATE_WHOLE}")
    return Finding(where, _GATHER_ROWS)


def _find_start(earlier: Sequence[_Meeting], place: Place) -> int:
    """Where the code that leads to a place begins: at the layer's input, or for an input, at the layer before."""
    starts = (
        index
        for index, (event, *_) in enumerate(earlier)
        if isinstance(event, LayerCall) and (place.is_input or event.place == place._replace(is_input=True))
    )
    return max(starts, default=0)


def _explain_norm(where: str, place: Place, alone: Record) -> Finding:
    cures = [] if "sync_batchnorm" in alone.options else ["give sync_batchnorm=True (--sync-batchnorm)"]
    cures += [] if place.is_prepared else ["prepare the layer's model"]
    if cures:
        return Finding(f"{where}, which normalises each part by itself", ", and ".join(cures))
    return Finding(where, ruled_out="the layer's input, which agrees, and a missing sync_batchnorm")


def _find_gather_fault(meetings: Sequence[_Meeting]) -> Finding | None:
    """A gather whose result is not what one process has, although its argument is right."""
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


def _find_loss_fault(meetings: Sequence[_Meeting]) -> Finding | None:
    """The first loss that is not that of one process, among events whose rows agree."""
    start = 0
    for index, (loss, of_ranks, _) in enumerate(meetings):
        if isinstance(loss, LossCall):
            if not are_close(loss.value, _combine([own.value for own in of_ranks], of_ranks)):
                return _explain_value_of_loss(meetings[:index], meetings[start:index], loss, of_ranks)
            start = index
    return None


def _explain_backward(meetings: Sequence[_Meeting], alone: Record) -> Finding:
    """All rows and losses that the check has seen agree."""
    has_loss = any(isinstance(meeting.event, LossCall) for meeting in meetings)
    gathers = [meeting for meeting in meetings if isinstance(meeting.event, GatherCall)]
    if has_loss:  # so only a derivative among the faults of a gather can matter
        gathers = [meeting for meeting in gathers if any(call.has_derivative for call in meeting.of_ranks)]
    if finding := _find_gather_fault(gathers):
        return finding
    if "compress" in alone.options:
        return Finding("in the exchange, since compress is lossy", "drop compress for the check", is_in_backward=True)
    if has_loss:
        ruled_out = "the batch, the layers' outputs and the value of the loss, which agree"
        return Finding("in the backward pass", ruled_out=ruled_out, is_in_backward=True)
    cure = "" if gathers else "unless the loss is a mean over samples, compute it from nnlo.gather() of the rows"
    return Finding("in the loss or the backward pass", cure, "the batch and the layers' outputs", is_in_backward=True)


def _combine(values: Sequence[float], losses: Sequence[LossCall]) -> float:
    """The number that the ranks' values stand for, if they are weighted like these losses."""
    counted = [(value, loss.weight) for value, loss in zip(values, losses, strict=False) if loss.weight]
    if losses[0].is_summed:
        return sum(value for value, _ in counted)
    return sum(value * weight for value, weight in counted) / (sum(weight for _, weight in counted) or 1)


def _explain_value_of_loss(
    earlier: Sequence[_Meeting], latest: Sequence[_Meeting], loss: LossCall, of_ranks: Sequence[LossCall]
) -> Finding:
    """`earlier` are the events before a loss that differs, and `latest` those since the loss before."""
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
        return Finding(place, ruled_out=ruled_out)
    is_sum = not loss.is_summed and are_close(loss.value, sum(values))
    place = f"in the loss, which is {'a sum and ' if is_sum else ''}no mean over the samples of a part"
    if of_ranks[0].is_of_fit:
        return Finding(place, "give gather_loss=True (--gather-loss)")
    cure = "compute the loss from the whole batch, by output, y = nnlo.gather((model(x), y))"
    if loss.is_summed:
        return Finding("in the loss, whose parts do not add up to that of one process", f"{cure}, without reduction=")
    if is_sum:
        return Finding(place, f"{cure}; or in a loop, give run.backward() reduction='sum'")
    return Finding(place, f"{cure}; or give a mean over other items its divisor as samples=")


def _list_gathers_for_loss(meetings: Sequence[_Meeting]) -> list[_Meeting]:
    """The gathers that are trained on, except those within a layer that goes on to return the rows of the part."""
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
    """An output that is trained on, is a scalar of the part, and is no mean over its samples."""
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
