"""Log lines: when, who, what; which of them reach the screen and which the file."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo import Algo
from nnlo.cli.command import run
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import DETAIL, LOG, OFF_SCREEN, configure_logging, log_fatal_error
from nnlo.reporting.loggers.progress import ProgressBar
from nnlo.training.config.core import OutputArguments
from tests.support.jobs import Rows, labelled, train_here

LINE = re.compile(r" *\d+\.\d{3} s  (rank 0|master 0|worker [1-9]\d*)  \S")
X, Y = labelled(96)


def trained(world: Any, **options: Any) -> None:
    settings: dict[str, Any] = {"epochs": 2, "val": Rows(X, Y, 32)} | options
    train_here(world, settings.pop("data", Rows(X, Y, 8)), Algo("sgd"), lambda: nn.Linear(8, 4), **settings)


def told(path: Path) -> list[str]:
    """The lines of a log file without time, each of them whole."""
    lines = path.read_text().splitlines()
    assert all(LINE.match(line) for line in lines)
    return [line.split(" s  ", 1)[1] for line in lines]


def test_a_line_does_not_run_into_the_bar(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("info", None, 0)
    bar = ProgressBar(10, sys.stderr)
    bar.show("epoch 1/2", "loss 0.5", 4)
    LOG.info("a line")
    bar.close()
    before, after = capsys.readouterr().err.split("a line\n")
    assert LINE.match(before.rpartition("\r")[2] + "a line") and "epoch 1/2" in before
    assert "epoch 1/2" in after


def test_the_log_counts_no_data_that_a_loop_reads_itself(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Linear(8, 4)
    with caplog.at_level("INFO", "nnlo"), nnlo.init() as loop:
        model, optimizer = loop.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in loop.steps(1):
            loop.backward(model(torch.ones(2, 8)).mean())
            optimizer.step()
    assert "training data: left to the custom loop" in caplog.messages
    assert "validation data: left to the custom loop" in caplog.messages


def test_the_log_counts_no_files_for_arrays(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "nnlo"):
        nnlo.fit(nn.Linear(8, 4), (X, Y), epochs=1)
    assert "training data: 96 samples" in caplog.messages
    assert "validation data: none" in caplog.messages


def test_the_file_logs_the_run_and_the_screen_its_beginning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("info", tmp_path / "log", 0)
    trained(VirtualWorld(3), verbose=True)
    lines = told(tmp_path / "log")
    assert "master 0  training data: 1 file, 96 samples" in lines
    assert "master 0  validation data: 1 file, 96 samples" in lines
    assert [line for line in lines if re.match(r"master 0  ranks 0 to 2 on \S+, torch threads: 1, 1, 1$", line)]
    for worker in (1, 2):
        assert [line for line in lines if line.startswith(f"worker {worker}  begins on ")]
        assert f"worker {worker}  done" in lines
    for epoch in (1, 2):
        assert [line for line in lines if re.match(rf"master 0  epoch {epoch}/2 done  loss .*acc .*val_loss ", line)]
    assert re.fullmatch(r"master 0  training ends after [\d.]+ s: done", lines[-2])
    assert lines[-1].startswith("master 0  time spent, ")
    screen = capsys.readouterr().err
    assert "a master and 2 workers" in screen
    assert screen.count("epoch 1/2") == 1  # the progress alone
    assert not any(word in screen for word in ("begins on", "training data:", "training ends", "ranks 0"))


def test_debug_level_logs_batches_and_validations(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("debug", tmp_path / "log", 0)
    trained(VirtualWorld(3))
    lines = told(tmp_path / "log")
    dealt = [re.match(r"master 0  worker (\d): epoch (\d), batches (\d+) to (\d+)", line) for line in lines]
    seen = sorted((int(m[2]), k) for m in dealt if m for k in range(int(m[3]), int(m[4]) + 1))
    assert seen == [(epoch, k) for epoch in (1, 2) for k in range(12)]
    assert lines.count("master 0  validation begins") == 2
    assert len([line for line in lines if line.startswith("master 0  validation ends: val_loss ")]) == 2
    assert {"master 0  worker 1 leaves", "master 0  worker 2 leaves"} <= set(lines)
    screen = capsys.readouterr().err
    assert "training data:" in screen and "validation begins" in screen and "epoch 1/2 done" not in screen


def test_warnings_alone_where_asked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("warning", tmp_path / "log", 0)
    trained(VirtualWorld(3))
    assert (tmp_path / "log").read_text() == "" and capsys.readouterr().err == ""


def test_a_lost_worker_is_logged(tmp_path: Path) -> None:
    configure_logging("warning", tmp_path / "log", 0)
    trained(VirtualWorld(4, costs=Costs(notice=0.001), faults=[Fault(2, 2, FaultKind.DIE)]))
    (line,) = told(tmp_path / "log")
    assert re.fullmatch(r"master 0  warning: rank 2 is lost: it no longer answers \(on .+\); workers left: 2", line)


def test_refused_updates_are_logged_less_and_less_often(tmp_path: Path) -> None:
    configure_logging("warning", tmp_path / "log", 0)
    bad = np.full_like(X, np.inf)
    with pytest.raises(TrainingError):
        trained(VirtualWorld(3), data=Rows(bad, Y, 8), val=None)
    lines = told(tmp_path / "log")
    assert [int(re.findall(r"refused: (\d+) until now", line)[0]) for line in lines] == [1, 2, 4, 8]
    assert all(re.match(r"master 0  warning: an update of rank [12] is inf or nan", line) for line in lines)


def test_the_screen_of_another_rank_shows_warnings_alone(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    configure_logging("debug", tmp_path / "log", 2)
    LOG.info("hidden")
    LOG.warning("shown")
    LOG.warning("elsewhere", extra=OFF_SCREEN)
    screen = capsys.readouterr().err.splitlines()
    assert [line.split(" s  ")[1] for line in screen] == ["worker 2  warning: shown"]
    assert told(tmp_path / "log") == ["worker 2  hidden", "worker 2  warning: shown", "worker 2  warning: elsewhere"]


@pytest.mark.parametrize(("level", "shown"), [("info", False), ("debug", True)])
def test_details_are_on_the_screen_when_debugging(level: str, shown: bool, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging(level, None, 0)
    LOG.info("more", extra=DETAIL)
    assert ("more" in capsys.readouterr().err) is shown


def test_an_error_is_in_the_file_and_printed_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log_fatal_error("nobody hears it")
    configure_logging("error", tmp_path / "log", 0)
    log_fatal_error("rank 1 failed:\nTraceback")
    assert (tmp_path / "log").read_text().endswith("rank 0  error: rank 1 failed:\nTraceback\n")
    assert capsys.readouterr().err == ""


def test_each_line_is_one_write_behind_what_is_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "log").write_text("   9.876 s  worker 12  before\n")
    configure_logging("info", tmp_path / "log", 0)
    written: list[bytes] = []
    write = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: (written.append(data), write(fd, data))[1])
    LOG.info("a long line %s", "x" * 100_000)
    (tmp_path / "log").open("a").write("another process\n")
    LOG.info("second")
    assert len(written) == 2
    lines = (tmp_path / "log").read_text().splitlines()
    assert lines[0].endswith("  before") and lines[2] == "another process" and lines[3].endswith("second")


def test_a_file_of_something_else_is_refused_and_stays(tmp_path: Path) -> None:
    path = tmp_path / "train.list"
    path.write_text("part0.h5\n")
    with pytest.raises(OptionsError, match=r"--log-file .*train\.list exists and is not a log of nnlo: name another"):
        configure_logging("info", path, 0)
    assert path.read_text() == "part0.h5\n"
    path.write_text("")
    configure_logging("info", path, 0)


def test_a_folder_is_refused_without_a_word_at_the_end(tmp_path: Path) -> None:
    program = f"import nnlo.logs, pathlib; nnlo.logs.configure_logging('info', pathlib.Path({str(tmp_path)!r}), 0)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (
        done.stderr.splitlines()[-1].startswith("nnlo.errors.OptionsError: --log-file") and "atexit" not in done.stderr
    )


def test_a_disk_that_is_full_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("warning", Path("/dev/full"), 0)
    for _ in range(3):
        log_fatal_error("lost")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(
        "warning: --log-file /dev/full: cannot write (No space left on device): lines are missing there"
    )


def test_verbose_is_the_debug_level() -> None:
    assert OutputArguments(verbose=True).level == "debug"
    assert OutputArguments(log_level="error").level == "error"
    with pytest.raises(OptionsError, match=r"--verbose .*--log-level warning"):
        OutputArguments(verbose=True, log_level="warning")


@pytest.mark.parametrize(("rank", "lines"), [("0", 1), ("1", 0)])
def test_an_error_of_all_ranks_is_in_the_file_once(
    rank: str, lines: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails() -> None:
        configure_logging("info", tmp_path / "log", int(rank))
        raise OptionsError("--batch is wrong")

    monkeypatch.setenv("PMI_RANK", rank)
    with pytest.raises(SystemExit):
        run("Tool", fails)
    assert len(told(tmp_path / "log")) == lines


@pytest.mark.parametrize(
    ("set_up", "line"),
    [
        ("pass", "nnlo: warning: 5 % are left"),
        ("logging.basicConfig()", "WARNING:nnlo:5 % are left"),
        ("LOG.addHandler(logging.StreamHandler())", "5 % are left"),
    ],
)
def test_a_warning_names_nnlo_unless_the_script_has_a_handler(set_up: str, line: str) -> None:
    program = f"import logging; from nnlo.logs import LOG; {set_up}; LOG.info('no'); LOG.warning('%d %% are left', 5)"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.stderr.splitlines() == [line]


def test_the_worker_of_one_process_is_on_rank_zero(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    configure_logging("info", tmp_path / "log", 0)
    trained(None)
    assert "worker 0  begins on" in (tmp_path / "log").read_text()
    assert "begins on" not in capsys.readouterr().err
