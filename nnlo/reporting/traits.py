"""Reads from a history what kind of run it was, so that nothing is shown that the run did not have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from nnlo.algos import MODES, Pattern

#: Without a server, these options only restate the roles and devices of the ranks.
_MASTER_OPTIONS = ("n_masters", "master_gpu", "master_trains")


def has_server(history: Mapping[str, Any]) -> bool:
    """Whether rank 0 was a parameter server; True if neither the options nor a registered mode tell."""
    arguments = history.get("arguments") or {}
    if arguments.get("master_trains") or arguments.get("exchange") == Pattern.COLLECTIVE.value:
        return False
    mode = arguments.get("mode") or ""
    return mode not in MODES or getattr(MODES[mode].build, "pattern", Pattern.SERVER) is Pattern.SERVER


def has_master(history: Mapping[str, Any]) -> bool:
    """Whether rank 0 was a parameter server, or the master of workers that shared each batch without it."""
    shares_batches = bool((history.get("arguments") or {}).get("split_batches"))
    return has_server(history) or (shares_batches and "processes" not in history)


def describe_clock(history: Mapping[str, Any]) -> str:
    """What a heading says of a run on the virtual clock; "" for any other run."""
    return "simulated times" if history.get("virtual") else ""


def shown_arguments(history: Mapping[str, Any]) -> dict[str, Any]:
    """The options of a run, without those of a master that it did not have."""
    hidden = () if has_server(history) else _MASTER_OPTIONS
    return {name: value for name, value in (history.get("arguments") or {}).items() if name not in hidden}
