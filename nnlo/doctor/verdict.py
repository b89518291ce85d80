"""The verdict of a check, and how the verdicts of several ranks are merged and printed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

OK = "ok"
WARN = "warn"
FAIL = "fail"
#: Each status as it is printed, from the best to the worst.
STATUS_LABELS = {OK: "ok", WARN: "warn", FAIL: "FAIL"}
ORDER = list(STATUS_LABELS)
GAP = "  "
#: What must not differ between ranks, and the fix.
SAME_EVERYWHERE = {"versions": "install the same versions on all hosts"}


@dataclass(frozen=True)
class Verdict:
    """The result of a check. `status`: one of ORDER; `found`: what was found; `fix`: what to do about it, if not OK."""

    name: str
    status: str
    found: str
    fix: str = ""


def merge_verdicts(by_rank: Sequence[Sequence[Verdict]]) -> list[Verdict]:
    """Merge the verdicts of all ranks into one for each name: the worst, with the ranks' findings if they differ."""
    by_name: dict[str, dict[Verdict, list[int]]] = {}
    for rank, verdicts in enumerate(by_rank):
        for verdict in verdicts:
            by_name.setdefault(verdict.name, {}).setdefault(verdict, []).append(rank)
    merged = []
    for name, by_verdict in by_name.items():
        worst = max(by_verdict, key=lambda verdict: ORDER.index(verdict.status))
        findings = "; ".join(f"{verdict.found} ({format_ranks(ranks)})" for verdict, ranks in by_verdict.items())
        if len(by_verdict) == 1:
            merged.append(worst)
        elif worst.status == OK and name in SAME_EVERYWHERE:
            merged.append(Verdict(name, FAIL, findings, SAME_EVERYWHERE[name]))
        else:
            merged.append(Verdict(name, worst.status, findings, worst.fix))
    return merged


def format_ranks(ranks: Sequence[int]) -> str:
    """Ranks as text, for example 'rank 3' or 'ranks 0-2, 5'."""
    spans: list[list[int]] = []
    for rank in ranks:
        if spans and spans[-1][-1] == rank - 1:
            spans[-1][1:] = [rank]
        else:
            spans.append([rank])
    text = ", ".join("-".join(map(str, span)) for span in spans)
    return f"rank {text}" if len(ranks) == 1 else f"ranks {text}"


def _count_statuses(verdicts: Sequence[Verdict]) -> dict[str, int]:
    return {status: sum(verdict.status == status for verdict in verdicts) for status in ORDER}


def exit_code(verdicts: Sequence[Verdict]) -> int:
    return int(_count_statuses(verdicts)[FAIL] > 0)


def format_verdicts(verdicts: Sequence[Verdict]) -> str:
    """A line for each verdict, and one with the number of each status."""
    width = max((len(verdict.name) for verdict in verdicts), default=0)
    lines = [
        GAP.join((f"{STATUS_LABELS[v.status]:4}", f"{v.name:{width}}", f"{v.found}: {v.fix}" if v.fix else v.found))
        for v in verdicts
    ]
    totals = _count_statuses(verdicts)
    return "\n".join([*lines, ", ".join(f"{totals[status]} {STATUS_LABELS[status]}" for status in ORDER)])


def verdicts_to_json(verdicts: Sequence[Verdict], about: Mapping[str, Any]) -> dict[str, Any]:
    """The verdicts and their counts in plain values, for JSON, with the entries of `about`."""
    return {**about, "counts": _count_statuses(verdicts), "verdicts": [asdict(verdict) for verdict in verdicts]}
