"""Which options take effect beside others."""

from __future__ import annotations

from typing import Any

import pytest

from nnlo.training.config.applicable import drop_conflicting_defaults, drop_inapplicable


@pytest.mark.parametrize(
    ("mode", "defaults", "given", "left"),
    [
        ("downpour", {"sync_every": 4, "local_lr": 0.1}, {"sync_every": 1}, {"sync_every"}),
        ("downpour", {"sync_every": 4, "local_lr": 0.1}, {"sync_every": 2}, {"sync_every", "local_lr"}),
        (
            "downpour",
            {"synchronous": True, "backup_workers": 1, "lr": 0.5},
            {"synchronous": False},
            {"synchronous", "lr"},
        ),
        ("easgd", {"elastic_lr": 0.1}, {"worker_optimizer": "adam"}, set()),
        (
            "easgd",
            {"worker_optimizer": "adam", "worker_optimizer_params": {"betas": [0.5, 0.9]}},
            {"worker_optimizer": "sgd"},
            {"worker_optimizer"},
        ),
        (
            "local",
            {"sync_every": 4, "post_local_from": 2, "local_lr": 1.0},
            {"sync_every": 1},
            {"sync_every", "local_lr"},
        ),
    ],
)
def test_defaults_give_way_to_options_that_they_contradict(
    mode: str, defaults: dict[str, Any], given: dict[str, Any], left: set[str]
) -> None:
    assert drop_conflicting_defaults(mode, defaults, given) == {name: defaults[name] for name in left}


def test_defaults_that_contradict_one_another_stay_as_they_are() -> None:
    wrong = {"sync_every": 1, "local_lr": 0.1}
    assert drop_conflicting_defaults("downpour", wrong, {"lr": 0.5}) == wrong
    assert drop_conflicting_defaults("downpour", wrong, {"local_lr": 0.5}) == wrong


@pytest.mark.parametrize(("mode", "is_kept"), [("local", True), ("dsgd", False), ("easgd", True)])
def test_a_common_cycle_data_is_dropped_only_where_workers_cycle_anyway(mode: str, is_kept: bool) -> None:
    """A mode with a server keeps the option and refuses it, since its rounds would differ from those of other runs."""
    assert ("cycle_data" in drop_inapplicable({"mode": mode, "cycle_data": True}, {"mode": mode}, ())) == is_kept


def test_an_error_of_the_user_costs_no_defaults() -> None:
    defaults = {"compress": "sign", "error_feedback": True}
    assert drop_conflicting_defaults("downpour", defaults, {"sync_every": 1, "local_lr": 0.1}) == defaults
