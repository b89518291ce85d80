"""An uncaught exception is printed as usual, and aborts the job if other ranks would wait."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from nnlo.comm import excepthook
from nnlo.comm.mpi import lifecycle as mpi
from nnlo.errors import OptionsError


def end(error: Exception, monkeypatch: pytest.MonkeyPatch, size: int | None, running: bool = True) -> list[Any]:
    """What is told and done of an uncaught error, in a process of so many ranks; None: without MPI."""
    done: list[Any] = []
    comm = SimpleNamespace(size=size)
    fake = SimpleNamespace(Is_initialized=lambda: running, Is_finalized=lambda: not running, COMM_WORLD=comm)
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", None if size is None else fake)
    monkeypatch.setattr(mpi, "abort", lambda: done.append("abort"))
    monkeypatch.setattr(sys, "excepthook", lambda kind, error, trace: done.append(kind))
    excepthook.install()
    sys.excepthook(type(error), error, None)
    return done


def test_with_several_ranks_the_job_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    assert end(KeyError("x"), monkeypatch, size=3) == [KeyError, "abort"]
    assert end(OptionsError("x"), monkeypatch, size=3) == [OptionsError, "abort"]


@pytest.mark.parametrize(("given", "expected"), [({}, "1"), ({"HYDRA_FULL_ERROR": "0"}, "0")])
def test_hydra_is_asked_to_let_exceptions_pass(
    monkeypatch: pytest.MonkeyPatch, given: dict[str, str], expected: str
) -> None:
    monkeypatch.setattr(os, "environ", dict(given))
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    excepthook.install()
    assert os.environ["HYDRA_FULL_ERROR"] == expected


def test_an_error_that_all_ranks_raise_does_not_abort(monkeypatch: pytest.MonkeyPatch) -> None:
    error = OptionsError("x")
    error.agreed = True
    assert end(error, monkeypatch, size=3) == [OptionsError]


@pytest.mark.parametrize(("size", "running"), [(1, True), (None, True), (3, False)])
def test_with_one_rank_the_error_is_only_printed(
    size: int | None, running: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert end(KeyError("x"), monkeypatch, size, running) == [KeyError]
