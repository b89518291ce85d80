"""What a job needs to start and to end under srun, without a Slurm."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from nnlo.main import main
from nnlo.supervisor import slurm


@pytest.mark.parametrize(
    ("line", "variable", "expected"),
    [
        ("MpiDefault              = cray_shasta", "", "cray_shasta"),
        ("MpiDefault              = (null)", "", "none"),
        ("MpiDefault              = pmi2", "pspmix", "pspmix"),
    ],
)
def test_the_default_plugin_is_read(line: str, variable: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slurm, "_ask", lambda *_: f"MinJobAge = 300 sec\n{line}\nMpiParams = (null)\n")
    monkeypatch.setenv("SLURM_MPI_TYPE", variable)
    assert slurm.find_default_pmi() == expected


def test_nnlo_pmi_prints_only_a_plugin(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("SLURM_MPI_TYPE", "none")
    with pytest.raises(SystemExit, match="0"):
        main(["pmi"])
    assert capsys.readouterr().out in ("pmi2\n", "pmix\n")


#: A rank that gets srun's SIGTERM while it waits for the others.
RANK = """
import atexit, signal, sys
from nnlo.comm.shutdown import outlast_first_exit
from nnlo.errors import OptionsError, Preempted
from nnlo.training.signals import SignalCatcher

def wait_for_ranks():
    signal.raise_signal(signal.SIGTERM)
    print("waited")

outlast_first_exit(wait_for_ranks)
atexit.register(print, "uploaded")
error = {error}("the end")
SignalCatcher().note_ending(error)
sys.exit(error.exit_code)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code", "said"), [("Preempted", 85, ["uploaded", "waited"]), ("OptionsError", 2, ["uploaded"])]
)
def test_only_a_preempted_rank_waits_for_the_others(error: str, code: int, said: list[str], tmp_path: Path) -> None:
    program = [sys.executable, "-c", RANK.format(error=error)]
    done = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.split()) == (code, said), done.stderr
