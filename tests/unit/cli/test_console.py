"""A command goes on if nobody reads its output, or if the disk is full."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TALKS = """
import sys
from pathlib import Path
from nnlo.cli.command import run

def main():
    for number in range(200):
        print(number, "." * 1000)
        print(number, "." * 1000, file=sys.stderr)
    Path("done").touch()

run("Tool", main)
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("where", "told"),
    [
        ("2> /dev/null | head -1", "0 ..."),
        ("2>&1 > /dev/null | head -1", "0 ..."),
        ("2> /dev/full > /dev/null", ""),
        ("2>&1 > /dev/full | tail -1", "199 ..."),
        (
            "2>&1 > /dev/full | grep standard",
            "nnlo: warning: standard output cannot be written (No space left on device): ",
        ),
    ],
)
@pytest.mark.slow
def test_a_command_survives_closed_and_full_streams(where: str, told: str, tmp_path: Path) -> None:
    line = f"set -o pipefail; {sys.executable} -c '{TALKS}' {where}"
    done = subprocess.run(["bash", "-c", line], cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "") and done.stdout.startswith(told)
    assert done.stdout.count("\n") == (told != "") and (tmp_path / "done").exists()
