"""Decides how a run trains if the user has named no mode.

The default is the mode "split": allreduce, whose workers share each batch, and so take the steps of one process. A mode
in the options or in a model's defaults is never changed. Without a mode, these name Downpour, and the log says which
has; if "split" is named, they are refused:

- a setting that only Downpour declares, such as `synchronous` (`Algo` is then built in that mode);
- `split_batches=False`, or an option that `nnlo.combinations` refuses only for shared batches (`settle_mode`);
- training data that shard themselves (`settle_mode` if they declare it, else `NeedsDownpour` from the set-up);
- a checkpoint or a record of a run without split batches (`find_stored_reason`), or a search with such trials.

A custom loop always has a mode. Whether the master trains too is decided by `nnlo.manager.setup.training_master`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NoReturn

from nnlo.combinations import OWN_SHARDS, Facts, find_conflicts
from nnlo.errors import OptionsError
from nnlo.training.algo import Algo
from nnlo.training.config.core import DOWNPOUR, SPLIT_MODE
from nnlo.training.config.run_config import RunConfig

_SPLIT = "--split-batches"


class NeedsDownpour(OptionsError):
    """Makes the set-up of a job whose mode is open begin again, with Downpour. Every rank has to raise it.

    The message is the reason, in words that can follow "because of".
    """


def with_implied_mode(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the user's options with the mode that `split_batches=True` implies, which overrides that of a model."""
    if options.get("split_batches"):
        return {"mode": SPLIT_MODE, **options}
    return dict(options)


def settle_mode(config: RunConfig, algo: Algo, facts: Facts) -> tuple[RunConfig, Algo]:
    """Return the settings with `split_batches` True or False, and the algorithm to train with.

    The algorithm's mode stays open if nothing has asked for shared batches, since the set-up may yet need Downpour.
    `facts` are what is known of the data and the ranks. Raises OptionsError if the options do not fit the mode.
    """
    if config.ranks.split_batches:
        return config, algo.with_split_batches()
    if algo.mode != SPLIT_MODE:
        return _with_split_batches(config, False), algo
    if reason := _find_reason(config, algo, facts):
        if not algo.is_mode_open:
            refuse_split_mode(reason)
        return choose_downpour(config, algo, reason)
    return _with_split_batches(config, True), algo


def refuse_split_mode(reason: str) -> NoReturn:
    """Raise the OptionsError for a named mode "split" beside `reason`, which rules shared batches out."""
    raise OptionsError(f"--mode {SPLIT_MODE} does not go with {reason}: drop that, or choose another mode")


def choose_downpour(config: RunConfig, algo: Algo, reason: str) -> tuple[RunConfig, Algo]:
    """Return the settings and the algorithm for Downpour. Raises OptionsError if an option needs shared batches."""
    try:
        algo = algo.with_default_mode(DOWNPOUR, reason)
        return _with_split_batches(config, False, algo.facts()), algo
    except OptionsError as error:
        raise OptionsError(f"{error} (the mode is {DOWNPOUR} because of {reason})") from None


def find_stored_reason(config: RunConfig, earlier: Mapping[str, Any] | None) -> str:
    """Return what names Downpour, given the fingerprint of the run to resume or to replay; "" if nothing does."""
    if earlier is None or earlier.get("split_batches"):
        return ""
    return "the checkpoint" if config.checkpoints.source else "the record"


def _find_reason(config: RunConfig, algo: Algo, facts: Facts) -> str:
    """Return the option or the data that name Downpour; "" if the workers can share each batch."""
    if config.downpour_reason:
        return config.downpour_reason
    if config.ranks.split_batches is False:
        return "--no-split-batches"
    if facts.get("shards_itself"):
        return OWN_SHARDS
    known = config.facts | facts
    conflicts = list(find_conflicts(known | algo.facts() | {_SPLIT: True}))
    if not conflicts:
        return ""
    of_downpour = known | algo.with_open_mode("").with_default_mode(DOWNPOUR).facts() | {_SPLIT: False}
    in_any_mode = set(find_conflicts(of_downpour))
    for conflict in conflicts:
        if conflict not in in_any_mode and not conflict.rule.warns:
            return conflict.other if conflict.subject == _SPLIT else conflict.subject
    return ""


def _with_split_batches(config: RunConfig, splits: bool, further: Facts | None = None) -> RunConfig:
    ranks = replace(config.ranks, split_batches=splits)
    facts = config.facts | (further or {}) | {_SPLIT: splits}
    return replace(config, ranks=ranks, facts=facts, splits_by_mode=splits)
