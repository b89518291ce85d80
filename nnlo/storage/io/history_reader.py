"""Reads and checks the histories that runs have written."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from nnlo.errors import DataError

_HISTORY_ENDING = "_history.json"

NUMBER = (int, float)
_RANK_SCHEMA = dict.fromkeys(
    ("samples", "updates", "refused", "late", "skipped", "busy_seconds", "samples_per_second"), NUMBER
)
_STALENESS_SCHEMA = {"mean": NUMBER, "max": NUMBER, "histogram": [int]}
_POSITION_SCHEMA = {"epoch": NUMBER, "seconds": NUMBER, "samples": NUMBER}
#: The types that readers of a history rely on; every value may also be null or missing. "*" stands for any key.
_HISTORY_SCHEMA: dict[str, Any] = {
    **dict.fromkeys(("model", "trial", "outcome", "stop_reason"), str),
    **dict.fromkeys(("ranks", "parameters", "train_samples", "seconds"), NUMBER),
    "arguments": {"mode": str, "batch": (*NUMBER, str), "optimizer": {"name": str, "lr": NUMBER}},
    "versions": {},
    "hosts": [str],
    "warnings": [str],
    "peak_memory_bytes": {"*": NUMBER},
    "seeds": {"ranks": {}},
    "workers": {"*": {"*": NUMBER}},
    "monitor": {"*": {"*": [NUMBER]}},
    "epochs": [
        {
            **_POSITION_SCHEMA,
            "staleness": _STALENESS_SCHEMA,
            "training_set": {"*": NUMBER},
            "usages": {"*": NUMBER},
            "ranks": {"*": _RANK_SCHEMA},
        }
    ],
    "validations": [{**_POSITION_SCHEMA, "training_set": {"*": NUMBER}}],
    "steps": [_POSITION_SCHEMA],
    "restored": [{"checkpoint": str, "samples": NUMBER, "seconds": NUMBER, "ranks": NUMBER}],
    "lost": [{"rank": NUMBER, "host": str, "seconds": NUMBER, "samples": NUMBER}],
}


def read_histories(paths: Sequence[Path]) -> dict[Path, dict[str, Any]]:
    """The histories in these files. Passes over evaluations and timelines, which `FOLDER/*.json` also matches.

    Raises:
        DataError: If another file is invalid or has no curves, or if no file is a history.
    """
    histories = {}
    for path in paths:
        try:
            document = json.loads(path.read_text(encoding="utf-8"))
        except OSError as error:
            raise DataError(f"{path}: cannot read ({error.strerror}): name a file ...{_HISTORY_ENDING}") from None
        except (ValueError, RecursionError):
            raise DataError(f"{path}: not a JSON file: name a file ...{_HISTORY_ENDING}") from None
        keys = set(document) if isinstance(document, dict) else set()
        if "epochs" not in keys and ({"model", "weights"} <= keys or "traceEvents" in keys):
            continue  # written by --evaluate or --timeline
        if not _is_history(document):
            raise _no_history_error(path)
        if not (document["epochs"] or document.get("steps")):
            outcome = document.get("outcome", "no outcome")
            raise DataError(f"{path}: the run ended before its first epoch did ({outcome})")
        histories[path] = document
    if not histories:
        raise _no_history_error(paths[0])
    return histories


def _no_history_error(path: Path) -> DataError:
    return DataError(f"{path}: not the history of a run: name a file ...{_HISTORY_ENDING}")


def _is_history(document: Any) -> bool:
    has_epochs = isinstance(document, Mapping) and isinstance(document.get("epochs"), list)
    if not (has_epochs and matches_schema(document, _HISTORY_SCHEMA)):
        return False
    points = [*document["epochs"], *(document.get("validations") or ()), *(document.get("steps") or ())]
    return all(point and point.get("epoch") is not None for point in points)


def matches_schema(value: Any, schema: Any) -> bool:
    """Whether `value` has the types that `schema` specifies; what `schema` does not mention may have any."""
    if value is None:
        return True
    if isinstance(schema, list):
        return isinstance(value, list) and all(matches_schema(item, schema[0]) for item in value)
    if isinstance(schema, Mapping):
        return isinstance(value, Mapping) and all(
            matches_schema(item, schema.get(key, schema.get("*"))) for key, item in value.items()
        )
    return schema is None or (isinstance(value, schema) and not isinstance(value, bool))


def label_histories(histories: Mapping[Path, Mapping[str, Any]]) -> list[str]:
    """A unique label for each history: the trial names if all differ, else the file names, else the paths."""
    names = [path.name.removesuffix(_HISTORY_ENDING) for path in histories]
    trials = [str(history.get("trial") or name) for name, history in zip(names, histories.values(), strict=True)]
    paths = [str(path) for path in histories]
    return next((candidates for candidates in (trials, names) if len(set(candidates)) == len(paths)), paths)
