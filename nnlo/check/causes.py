"""Finds where the ranks' gradients begin to differ from the single-process run's, and suggests a fix.

A fix (a "cure") is named only for a cause that the records show.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from nnlo.check.arrays import Match, Summary, are_close, compare_all
from nnlo.check.randomness import find_batch_draws, list_reading_scopes
from nnlo.check.record import DrawKind, Event, GatherCall, LayerCall, LossCall, ObservedStep, Place, Record, Source

_COLLATE_WHOLE = "give collate_whole=True (--collate-whole)"
_MASK_PADDING = f"mask the padding in the model, and give a mean over tokens its samples=; or {_COLLATE_WHOLE}"
_IN_PADDING = "in the batch, where each part is padded by itself"
_GATHER_ROWS = "compute that from nnlo.gather() of the rows"
#: A pipeline of transforms may have dozens of generators.
_NAMED_GENERATORS = 3
_DRAW_CURES = {
    Source.WORKER: "draw within `with nnlo.same_random():`",
    Source.SCRIPT: "seed all ranks alike, and draw no noise for the samples of a part from the same numbers before it",
    Source.GENERATOR: "draw within `with nnlo.same_random():`, and without a generator of your own",
}


class Finding(NamedTuple):
    """The diagnosis shown to the user: where the ranks begin to differ from the single-process run, and the fix.

    Attributes:
        place: The location, worded to follow "it begins".
        cure: The fix to suggest, if the check has seen the cause.
        ruled_out: What was found to agree; shown if there is no cure.
        is_in_backward: Whether all values of the forward pass agree, as far as the check has seen them.
    """

    place: str
    cure: str = ""
    ruled_out: str = ""
    is_in_backward: bool = False

    def __str__(self) -> str:
        return f"it begins {self.place}\n{f'cure: {self.cure}' if self.cure else f'ruled out: {self.ruled_out}'}"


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


def describe_draws(lines: Mapping[str, Source]) -> Finding:
    """Return the diagnosis that these source `lines` draw for the whole batch, with other numbers on each rank."""
    return Finding(
        f"in {' and in '.join(lines)}, where each rank draws other random numbers for the whole batch",
        "; ".join(dict.fromkeys(_DRAW_CURES[source] for source in lines.values())),
    )


def blame_generators(alone: Record, ranks: Sequence[Record]) -> Finding | None:
    """Return a diagnosis if the batches differ, and a generator object gives a rank's sample other numbers."""
    paths = {
        path: None
        for own, *others in list_reading_scopes(alone, ranks)
        for other in others
        for row, states in other.generators.items()
        for path, state in states.items()
        if own.generators.get(row, {}).get(path, state) != state
    }
    matches = _compare_batches(alone, ranks)
    if not paths or (matches and matches.isdisjoint({Match.VALUES, Match.SHAPES})):
        return None
    named = ", ".join(list(filter(None, paths))[:_NAMED_GENERATORS])
    source = f"the generator {named}" if named else "a generator that the script has made"
    return Finding(
        f"in the dataset, where {source} gives a sample other numbers than in one process",
        "seed it for each sample from a global generator, as by transform.set_random_seed(np.random.randint(2**31)) "
        "in __getitem__",
    )


def locate(alone: Record, ranks: Sequence[Record], step: int) -> Finding:
    """Return where in `step` the `ranks` begin to differ from the single-process run (`alone`), and the fix.

    It examines the batch, the layers, the loss and the backward pass. Call it for a step whose gradients differ, if
    random draws for the whole batch do not explain that.
    """
    batches = _pair_batches(alone, ranks)
    in_batches = _compare_batches(alone, ranks)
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
    if _is_padded_by_part(alone, ranks):
        finding = _add_padding(finding, meetings) if first is None else Finding(_IN_PADDING, _MASK_PADDING)
    return _find_permutation(ranks[-1].steps[step]) or finding


def suggest_equal_padding(alone: Record, ranks: Sequence[Record]) -> str:
    """Return a line with a cure for noise that cannot be aligned, if the parts have different padding; else ""."""
    cure = f"\ncure: the parts are padded to different lengths, so {_COLLATE_WHOLE}"
    return cure if _is_padded_by_part(alone, ranks) else ""


def _pair_batches(alone: Record, ranks: Sequence[Record]) -> list[Sequence[list[Summary]]]:
    return list(zip(*(record.batches for record in (alone, *ranks)), strict=False))


def _compare_batches(alone: Record, ranks: Sequence[Record]) -> set[Match]:
    return {match for whole, *parts in _pair_batches(alone, ranks) for match in compare_all(whole, parts)}


def _is_padded_by_part(alone: Record, ranks: Sequence[Record]) -> bool:
    matches = _compare_batches(alone, ranks)
    return Match.SHAPES in matches and Match.RENUMBERED not in matches and "collate_whole" not in alone.options


def _explain_fixed(is_in_batch: bool) -> Finding:
    """Return the diagnosis for a run with `fixed_micro_batches`, where only the script's own state can differ."""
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
    """Pair each layer call, gather and loss of the single-process step (`alone`) with the ranks' same event.

    An event is skipped if the ranks reach its place another number of times. Ranks that never reach the place, as when
    they have no samples, are left out of the pair.
    """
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
    """Return whether the ranks' values at this event differ from the single-process run's.

    A gathered tensor counts only if a gradient flows through it, and not if it is merely logged.
    """
    is_gather = isinstance(meeting.event, GatherCall)
    return any(
        match is Match.VALUES and (not is_gather or meeting.is_used(index))
        for index, match in enumerate(meeting.matches)
    )


# The batch.


def _explain_batch(alone: Record, ranks: Sequence[Record], batches: Sequence[Sequence[list[Summary]]]) -> Finding:
    place = "in the batch, whose parts do not add up to the batch of one process"
    readings = list_reading_scopes(alone, ranks)
    digests = [
        (own.samples[row], digest)
        for own, *others in readings
        for other in others
        for row, digest in other.samples.items()
        if row in own.samples
    ]
    if digests:
        has_other_data = not all(are_close(*pair) for pair in digests)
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
    """Add to a diagnosis in the loss that each rank's own padding may be the cause, if it reaches the output.

    Such padding is harmless only if the model and the loss mask it.
    """
    layers = [meeting for meeting in meetings if isinstance(meeting.event, LayerCall)]
    if layers and Match.SHAPES not in layers[-1].matches:
        return finding
    cure = f"unless the model and the loss mask the padding, {_COLLATE_WHOLE}"
    cures = "; ".join(filter(None, (finding.cure, cure)))
    return finding._replace(place=f"{finding.place}; or {_IN_PADDING}", cure=cures)


# The forward pass.


def _explain_values(meetings: Sequence[_Meeting], alone: Record) -> Finding:
    """Return the diagnosis for a forward pass that differs; `meetings` must end with the first event to differ."""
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


def _find_loss_fault(meetings: Sequence[_Meeting]) -> Finding | None:
    """Return a diagnosis for the first loss whose value over all ranks is not the single-process loss, or None.

    Pass only the events before the first tensor that differs, so that the cause lies in the loss itself.
    """
    start = 0
    for index, (loss, of_ranks, _) in enumerate(meetings):
        if isinstance(loss, LossCall):
            if not are_close(loss.value, _combine([own.value for own in of_ranks], of_ranks)):
                return _explain_value_of_loss(meetings[:index], meetings[start:index], loss, of_ranks)
            start = index
    return None


def _explain_backward(meetings: Sequence[_Meeting], alone: Record) -> Finding:
    """Return the diagnosis for gradients that differ although all recorded activations and losses agree."""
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
    """Combine one value per rank as training combines the ranks' `losses`: by their sum or their weighted mean."""
    counted = [(value, loss.weight) for value, loss in zip(values, losses, strict=False) if loss.weight]
    if losses[0].is_summed:
        return sum(value for value, _ in counted)
    return sum(value * weight for value, weight in counted) / (sum(weight for _, weight in counted) or 1)


def _explain_value_of_loss(
    earlier: Sequence[_Meeting], latest: Sequence[_Meeting], loss: LossCall, of_ranks: Sequence[LossCall]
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
