"""The table of factors in the manual is what `--scale auto` chooses."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from nnlo import Algo
from nnlo.algos import MODES
from nnlo.algos.scaling import Situation
from nnlo.optim import OptimizerSpec

PAGE = (Path(__file__).parents[3] / "docs" / "howto" / "rates.md").read_text()

#: The formulas as the page spells them, for m workers that train on t batches each.
FORMULAS: dict[str, Callable[[int, int], float]] = {
    "M": lambda m, t: m,
    "M^⅔": lambda m, t: m ** (2 / 3),
    "√M": lambda m, t: math.sqrt(m),
    "min(√M, 4)": lambda m, t: min(math.sqrt(m), 4),
    "max(M^0.8, 1000/T)": lambda m, t: max(m**0.8, 1000 / t),
    "max(M^⅔, 1000/(T ∛M))": lambda m, t: max(m ** (2 / 3), 1000 / (t * m ** (1 / 3))),
}
#: The options of the rows that name more than a mode.
OPTIONS: dict[str, dict[str, Any]] = {
    "synchronous `downpour`": {"mode": "downpour", "synchronous": True},
}


def read_table() -> dict[str, dict[str, str]]:
    """The cells by mode and heading. A row that names two modes counts for both."""
    table = next(block for block in PAGE.split("\n\n") if block.startswith("| mode | factor"))
    headings, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    return {mode: dict(zip(headings, row, strict=True)) for row in rows for mode in row[0].split(", ")}


TABLE = read_table()


def get_options(mode: str) -> dict[str, Any]:
    return OPTIONS.get(mode, {"mode": mode.strip("`")})


def choose_factor(mode: str, optimizer: str, workers: int, batches_each: int, rate: float = 1e-3) -> float:
    """The factor for a model file that names this optimizer, in a run of 10 epochs."""
    request = Algo(**get_options(mode)).auto_scale(has_scheduler=False, has_warmup=False)
    assert request is not None
    situation = Situation(
        workers,
        batch=32,
        is_sgd=optimizer == "sgd",
        batches=workers * batches_each // 10,
        epochs=10,
        rate=rate,
        optimizer=OptimizerSpec.of(optimizer, {"lr": rate}),
    )
    scale = request.choose(situation)
    return scale.rate if scale else 1.0


def test_every_mode_that_is_scaled_has_a_row() -> None:
    assert {get_options(mode)["mode"] for mode in TABLE} == {name for name in MODES if MODES[name].scale}


@pytest.mark.parametrize("mode", TABLE)
@pytest.mark.parametrize(("optimizer", "heading"), [("adam", "factor with Adam"), ("sgd", "factor with plain SGD")])
def test_the_formulas(mode: str, optimizer: str, heading: str) -> None:
    formula = FORMULAS[TABLE[mode][heading]]
    for workers, batches_each in itertools.product((2, 3, 4, 8, 16, 32), (50, 100, 1000, 10_000)):
        expected = formula(workers, batches_each) if workers >= 3 else 1
        # The code rounds the outer momentum to two digits.
        assert choose_factor(mode, optimizer, workers, batches_each) == pytest.approx(expected, rel=0.02)


@pytest.mark.parametrize("mode", TABLE)
@pytest.mark.parametrize("batches_each", [1000, 100])
def test_the_examples(mode: str, batches_each: int) -> None:
    assert "The examples are for 4 workers." in PAGE
    assert f"{choose_factor(mode, 'adam', 4, batches_each):.3g}" == TABLE[mode][f"T = {batches_each}"]


@pytest.mark.parametrize("mode", ["`easgd`", "`gem`", "`local`"])
def test_the_highest_factor_of_a_short_run(mode: str) -> None:
    assert f"a higher factor, up to {choose_factor(mode, 'adam', 4, 10, rate=1e-4):g}**" in PAGE


@pytest.mark.parametrize("optimizer", ["adam", "sgd"])
def test_asynchronous_downpour_keeps_its_rate(optimizer: str) -> None:
    assert "- With asynchronous `downpour`, " in PAGE
    assert [choose_factor("`downpour`", optimizer, workers, 1000) for workers in (4, 8, 32)] == [1, 1, 1]
