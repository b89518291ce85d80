"""The manual's line that starts MPI before torch is imported, as Frontier needs."""

import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.mpi.launch import launch

PAGE = Path(__file__).parents[2] / "docs" / "howto" / "cluster.md"
#: Python runs this at its start. It notes whether MPI has started when torch is first imported.
OBSERVER = """
import os, sys

def note(event, arguments):
    if event == "import" and arguments[0] == "torch":
        mpi = sys.modules.get("mpi4py.MPI")
        with open(f"order-{os.getpid()}", "a") as file:
            print("MPI" if mpi and mpi.Is_initialized() else "torch", file=file)

sys.addaudithook(note)
"""


@pytest.mark.sweep
@pytest.mark.slow
def test_the_line_for_frontier_starts_mpi_first_and_trains(mpi, tmp_path):
    (line,) = re.findall(r"^srun python (-P -c .*)$", PAGE.read_text(), re.MULTILINE)
    (tmp_path / "sitecustomize.py").write_text(OBSERVER)
    variables = {"PYTHONPATH": str(tmp_path), "NNLO_DATA": str(tmp_path / "data")}
    program = [sys.executable, *shlex.split(line), "--epochs", "1"]
    result = launch(2, program, mpi=mpi, env=variables, cwd=tmp_path, timeout=120, forks=False)
    assert result.code == 0, result
    assert "epoch 1/1" in result.stdout + result.stderr, result
    assert [path.read_text().split()[0] for path in tmp_path.glob("order-*")] == ["MPI", "MPI"]
