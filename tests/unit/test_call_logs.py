"""`log_file` and `log_level` hold for their own call, and leave the script's logging as it was."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from nnlo.logs import LOG, configure_logging, keep_logging

DATA = torch.zeros(8, 2), torch.arange(8) % 2
QUICK: dict[str, Any] = {"epochs": 1, "verbose": False}


class Speaker(nn.Linear):
    """Logs a line in each forward pass, and then fails if it is asked to."""

    def __init__(self, fails: bool = False) -> None:
        super().__init__(2, 2)
        self.fails = fails

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        LOG.info("within")
        if self.fails:
            raise KeyError("failed")
        return super().forward(x)


def fit(fails: bool, **options: Any) -> None:
    nnlo.fit(Speaker(fails), DATA, **QUICK, **options)


def train(run: nnlo.Run, model: nn.Module) -> None:
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA[0], 4))
    for _ in run.epochs(1):
        for x in loader:
            run.backward(model(x).sum())
            optimizer.step()


def loop(fails: bool, **options: Any) -> None:
    with nnlo.init(verbose=False, **options) as run:
        train(run, Speaker(fails))


def search_models(fails: bool, **options: Any) -> None:
    nnlo.search(lambda width: Speaker(fails), {"width": [1, 2]}, DATA, DATA, trials=1, **QUICK, **options)


def search_function(fails: bool, **options: Any) -> None:
    nnlo.search(lambda trial: fit(fails) or 0.0, {"width": [1, 2]}, trials=1, verbose=False, **options)


@pytest.fixture
def own() -> Iterator[BufferingHandler]:
    """A handler of the script on nnlo's logger, which has the level ERROR."""
    handler = BufferingHandler(10_000)
    LOG.addHandler(handler)
    LOG.setLevel(logging.ERROR)
    yield handler
    LOG.removeHandler(handler)


def settings() -> tuple[object, ...]:
    return list(LOG.handlers), LOG.level, LOG.propagate


def messages(path: Path) -> list[str]:
    return [line.rpartition("  ")[2] for line in path.read_text().splitlines()]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("call", [fit, loop, search_models, search_function])
def test_a_log_ends_with_its_call(call: Any, fails: bool, own: BufferingHandler, tmp_path: Path) -> None:
    before = settings()
    if fails:
        with pytest.raises(Exception, match="failed"):
            call(fails, log_file=tmp_path / "log")
    else:
        call(fails, log_file=tmp_path / "log")
    assert settings() == before
    assert "within" in messages(tmp_path / "log")
    assert "within" in [record.getMessage() for record in own.buffer]


@pytest.mark.parametrize("call", [fit, loop, search_models])
def test_a_refused_call_leaves_no_log(call: Any, own: BufferingHandler) -> None:
    before = settings()
    with pytest.raises(OptionsError):
        call(False, log_level="debug", mode="downpour", n_masters=5)
    assert settings() == before


def test_the_log_of_a_loop_ends_with_its_epochs(own: BufferingHandler) -> None:
    before = settings()
    run = nnlo.init(verbose=False, log_level="debug")
    assert LOG.isEnabledFor(logging.DEBUG)
    train(run, Speaker())
    assert settings() == before
    run.finish()


def test_a_second_loop_has_its_own_log(own: BufferingHandler, tmp_path: Path) -> None:
    before = settings()
    nnlo.init(verbose=False, log_file=tmp_path / "first")
    loop(False, log_file=tmp_path / "second")
    assert "within" not in messages(tmp_path / "first")
    assert "within" in messages(tmp_path / "second")
    assert settings() == before


@pytest.mark.parametrize("inner", ["outer", "inner"])
def test_nested_calls_write_each_line_once(inner: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("info", tmp_path / "outer", 0)
    with keep_logging():
        configure_logging("debug", tmp_path / inner, 0)
        LOG.info("both")
        LOG.debug("detail")
    LOG.debug("hidden")
    LOG.info("later")
    everything = ["both", "detail", "later"]
    assert [line.split()[-1] for line in capsys.readouterr().err.splitlines()] == everything
    expected = {"outer": everything} if inner == "outer" else {"outer": ["both", "later"], "inner": ["both", "detail"]}
    assert {name: messages(tmp_path / name) for name in expected} == expected


def test_a_level_that_the_script_sets_within_a_run_stays() -> None:
    with nnlo.init(verbose=False, log_level="info"):
        LOG.setLevel(logging.CRITICAL)
    assert settings() == ([], logging.CRITICAL, True)
