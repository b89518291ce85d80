"""Modes bring rates that suit them, from a program and on the command line."""

from __future__ import annotations

from typing import Any

import pytest

from nnlo.algos import MODES
from nnlo.resolve.defaults import drop_other_optimizer_defaults, mode_defaults
from nnlo.training.algo import Algo


@pytest.mark.parametrize(("mode", "rate"), [("sign", 1e-3), ("vote", 5e-4)])
def test_the_rate_of_votes(mode: str, rate: float) -> None:
    assert Algo("sgd", mode=mode).optimizer == Algo("sgd", mode=mode, lr=rate).optimizer
    assert mode_defaults(mode, {}) == {"optimizer": "sgd", "lr": rate}
    assert mode_defaults(mode, {"optimizer": "adam"}) == {}
    assert Algo("SGD", mode=mode).optimizer == Algo("sgd", mode=mode).optimizer


@pytest.mark.parametrize("mode", ["easgd", "local"])
def test_the_rate_of_workers_of_their_own(mode: str) -> None:
    assert Algo(None, mode=mode).algorithm.rate == 0.1
    assert MODES[mode].options().worker_settings == {"lr": 0.1}  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("own", "chosen", "kept"),
    [
        ({"lr": 3e-4}, {"optimizer": "adam"}, {"lr": 3e-4}),
        ({"lr": 3e-4}, {"optimizer": "sgd"}, {}),
        ({"optimizer": "sgd", "lr": 3e-4}, {"optimizer": "sgd"}, {"optimizer": "sgd", "lr": 3e-4}),
        ({"optimizer": "adam", "optimizer_params": {"eps": 1e-7}}, {"optimizer": "sgd"}, {"optimizer": "adam"}),
        ({"lr": 3e-4, "batch": 5}, {}, {"lr": 3e-4, "batch": 5}),
    ],
)
def test_a_models_settings_are_for_its_own_optimizer(
    own: dict[str, Any], chosen: dict[str, Any], kept: dict[str, Any]
) -> None:
    assert drop_other_optimizer_defaults(own, chosen) == kept
