"""Compares the ranks' random draws with the single-process run's: are they per sample, per batch, or unclear?

After the first step whose gradients differ, the ranks get all random numbers of the single process, including those for
the whole batch.

- If the later steps then agree, the draws were the cause, and the answer names their lines.
- If a later step still differs, there is another cause, and the answer names that one first.
- If the lines do not draw again within the checked steps, the check cannot make this test. It still names them as the
  cause.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from nnlo.check.record import DrawKind, Randomness, Record, Source

#: The random draws of one step, or of reading one batch: first the single-process run's, then each rank's.
Scope = Sequence[Randomness]

_ADVICE = (
    ": that is right for each sample's noise, but a draw for the whole batch has to come from a global generator, "
    "within nnlo.same_random()"
)


def list_step_scopes(alone: Record, ranks: Sequence[Record]) -> list[Scope]:
    """Return, for each step that all runs took, the random draws of the single process and then of each rank."""
    return list(zip(*([step.randomness for step in record.steps] for record in (alone, *ranks)), strict=False))


def list_reading_scopes(alone: Record, ranks: Sequence[Record]) -> list[Scope]:
    """Return, for each batch loaded, the random draws of the single process and then of each rank that loaded it."""
    return [
        [own, *(record.reading[name] for record in ranks if name in record.reading)]
        for name, own in alone.reading.items()
    ]


def find_lines(scopes: Iterable[Scope], *kinds: DrawKind) -> list[str]:
    """Return the source lines at which any rank has made a random draw of one of these `kinds`."""
    ranks = (rank for _, *of_ranks in scopes for rank in of_ranks)
    lines = (line for rank in ranks for line, draws in rank.draws.items() if any(draw.kind in kinds for draw in draws))
    return list(dict.fromkeys(lines))


def find_batch_draws(scopes: Iterable[Scope]) -> dict[str, Source]:
    """Return the source lines that draw once for the whole batch, but give a rank other numbers than one process.

    Each line maps to the kind of generator that it uses.
    """
    lines = {}
    for alone, *ranks in scopes:
        for line, own in alone.draws.items():
            of_ranks = [rank.draws[line] for rank in ranks if line in rank.draws]
            if 0 < max(map(len, of_ranks), default=0) < len(own):  # as in a loop over the samples
                continue
            for draws in zip(*of_ranks, strict=False):
                kinds = {draw.kind for draw in draws}
                if DrawKind.OWN in kinds and DrawKind.ROWS not in kinds:
                    lines[line] = draws[0].source
    return lines


def find_doubt(scopes: Sequence[Scope]) -> str | None:
    """Return a message if randomness that the check cannot control may make even a correct script differ, or None."""
    for scope in scopes:
        alone, *ranks = scope
        unequal = [
            line
            for line, draws in alone.draws.items()
            if draws  # empty for an operator whose result does not show its draws, such as attention
            and draws[0].source is not Source.SCRIPT
            and any(len(rank.draws.get(line, ())) != len(draws) for rank in ranks)
        ]
        if lines := find_lines([scope], DrawKind.UNALIGNED) or unequal:
            return f"the random numbers in {lines[0]} depend on the parts, and the check cannot align them{_ADVICE}"
        if any(rank.states != alone.states for rank in ranks):
            return f"a generator of NumPy or Python that the script has made gives the ranks other numbers{_ADVICE}"
    return None
