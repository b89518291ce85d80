"""Ctrl-C at mpirun: every rank ends, one line says how to resume, callbacks are closed, and no weights are left."""

from __future__ import annotations

import json
import signal
from pathlib import Path

from nnlo.data.prepare import prepare
from tests.mpi.launch import Job

MINE = """
from pathlib import Path
from nnlo import Callback

class Closes(Callback):
    def on_epoch_end(self, epoch, logs):
        Path(__file__).with_name("trains").touch()

    def close(self):
        Path(__file__).with_name("closed").touch()
"""


def test_ctrl_c_ends_all_ranks_with_one_line(tmp_path: Path) -> None:
    prepare("digits", tmp_path)
    log = tmp_path / "log"
    (tmp_path / "mine.py").write_text(MINE)
    flags = ["--epochs", "100000", "--output", str(tmp_path / "out"), "--log-file", str(log)]
    flags += ["--callback", f"{tmp_path / 'mine.py'}:Closes"]
    with Job(3, ["TrainingDriver", *flags], mpi="mpich", env={"NNLO_DATA": str(tmp_path)}) as job:
        job.wait_until((tmp_path / "trains").exists)
        job.send_signal(signal.SIGINT)
        result = job.finish(timeout=15)
    assert result.code == 85, result
    assert "Traceback" not in result.stderr
    folder, history = sorted((tmp_path / "out").iterdir())
    assert result.stderr.count(f"--restore {folder} goes on from there") == 1, result
    assert json.loads(history.read_text())["outcome"] == "preempted"
    assert (tmp_path / "closed").exists()


LATE = """
import os, sys, time
from pathlib import Path

if os.environ["PMI_RANK"] == "1":
    try:
        Path(__file__).with_name("late").touch()
        time.sleep(600)
    except KeyboardInterrupt:
        sys.exit(1)

import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI

def announce_start(level, start=MPI.Init_thread):
    Path(__file__).with_name("starts").touch()
    return start(level)

MPI.Init_thread = announce_start
import nnlo.comm.mpi.lifecycle
"""


def test_ctrl_c_while_mpi_starts_ends_the_ranks_that_wait_there(tmp_path: Path) -> None:
    """They would wait for the one that has ended before it got there."""
    (tmp_path / "late.py").write_text(LATE)
    with Job(2, [str(tmp_path / "late.py")], mpi="mpich") as job:
        job.wait_until(lambda: (tmp_path / "late").exists() and (tmp_path / "starts").exists())
        job.send_signal(signal.SIGINT)
        assert job.finish(timeout=10).code != 0
