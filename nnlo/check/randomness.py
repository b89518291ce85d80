"""Tells what the draws of the ranks are, by those of one process: for each sample, for the whole batch, or unclear."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from nnlo.check.record import DrawKind, Randomness, Record, Source

#: The random numbers of one step or batch: in one process, and then on each rank.
Scope = Sequence[Randomness]

_ADVICE = (
    ": that is right for each sample's noise, but a draw for the whole batch has to come from a global generator, "
    "within nnlo.same_random()"
)


def list_step_scopes(alone: Record, ranks: Sequence[Record]) -> list[Scope]:
    """The steps that all have taken."""
    return list(zip(*([step.randomness for step in record.steps] for record in (alone, *ranks)), strict=False))


def list_reading_scopes(alone: Record, ranks: Sequence[Record]) -> list[Scope]:
    """The batches that one process has read, with the ranks that have read them too."""
    return [
        [own, *(record.reading[name] for record in ranks if name in record.reading)]
        for name, own in alone.reading.items()
    ]


def find_lines(scopes: Iterable[Scope], *kinds: DrawKind) -> list[str]:
    """The lines that have drawn in one of these ways on a rank."""
    ranks = (rank for _, *of_ranks in scopes for rank in of_ranks)
    lines = (line for rank in ranks for line, draws in rank.draws.items() if any(draw.kind in kinds for draw in draws))
    return list(dict.fromkeys(lines))


def find_batch_draws(scopes: Iterable[Scope]) -> dict[str, Source]:
    """The lines that draw for the whole batch, with other numbers on a rank than in one process."""
    return {line: source for scope in scopes for line, source in _list_batch_draws(scope)}


def _list_batch_draws(scope: Scope) -> Iterator[tuple[str, Source]]:
    alone, *ranks = scope
    for line in alone.draws:
        if not _is_drawn_sample_by_sample(scope, line):
            of_ranks = [rank.draws[line] for rank in ranks if line in rank.draws]
            for draws in zip(*of_ranks, strict=False):
                kinds = {draw.kind for draw in draws}
                if DrawKind.OWN in kinds and DrawKind.ROWS not in kinds:
                    yield line, draws[0].source


def _is_drawn_sample_by_sample(scope: Scope, line: str) -> bool:
    """Whether each rank calls this line less often than one process does."""
    whole, *parts = (len(randomness.draws.get(line, ())) for randomness in scope)
    return any(parts) and max(parts) < whole


def find_doubt(scopes: Sequence[Scope]) -> str | None:
    """Why the runs may have had other noise, although the script is right."""
    for scope in scopes:
        alone, *ranks = scope
        unequal = [
            line
            for line, draws in alone.draws.items()
            if draws[0].source is not Source.SCRIPT
            and any(len(rank.draws.get(line, ())) != len(draws) for rank in ranks)
        ]
        if lines := find_lines([scope], DrawKind.UNALIGNED) or unequal:
            return f"the random numbers in {lines[0]} depend on the parts, and the check cannot align them{_ADVICE}"
        if any(rank.states != alone.states for rank in ranks):
            return f"a generator of NumPy or Python that the script has made gives the ranks other numbers{_ADVICE}"
    return None
