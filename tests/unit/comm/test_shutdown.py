"""A process that exits without finalising MPI keeps its exit code and flushes its files."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nnlo.comm.shutdown import ULFM_VARIABLE

PROGRAM = """
import atexit, sys
from nnlo.comm.shutdown import exit_without_finalize
atexit.register(print, "said", end="")
exit_without_finalize()
exit_without_finalize()
{}
"""


@pytest.mark.parametrize(
    ("last", "code"),
    [("", 0), ("sys.exit()", 0), ("sys.exit(3)", 3), ("sys.exit('no')", 1), ("sys.exit(True)", 1), ("1 / 0", 1)],
)
def test_the_exit_code_is_kept(last: str, code: int) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM.format(last)], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (code, "said"), done.stderr
    assert ("no" in done.stderr) == ("no" in last)


MAIN = """
import sys
import nnlo
from nnlo.comm.shutdown import exit_without_finalize
def main():
    exit_without_finalize()
    return 3
sys.exit(main())
"""


def test_the_exit_code_returned_by_main_is_kept() -> None:
    """Python looks up `sys.exit` before it calls the function."""
    env = {**os.environ, ULFM_VARIABLE: "1"}
    assert subprocess.run([sys.executable, "-c", MAIN], env=env).returncode == 3


@pytest.mark.parametrize(("ending", "code"), [("except SystemExit: pass", 0), ("finally: pass", 3)])
def test_an_exit_that_a_script_catches_does_not_count(tmp_path: Path, ending: str, code: int) -> None:
    script = tmp_path / "script.py"
    script.write_text(PROGRAM.format(f"try: sys.exit(3)\n{ending}"))
    assert subprocess.run([sys.executable, script]).returncode == code


def test_open_files_are_flushed(tmp_path: Path) -> None:
    last = f"file = open({str(tmp_path / 'left.txt')!r}, 'w'); print('all of it', file=file)"
    subprocess.run([sys.executable, "-c", PROGRAM.format(last)], check=True)
    assert (tmp_path / "left.txt").read_text() == "all of it\n"
