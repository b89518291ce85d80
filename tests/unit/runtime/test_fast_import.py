"""Importing nnlo leaves a script as it would be without."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

SCRIPT = """
import nnlo
class Ends:
    def __del__(self):
        print("ended", file=result)
result = open("result.txt", "w")
own = Ends()
print("all of it", file=result)
"""


def test_what_a_script_leaves_open_is_written(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "own.py"], cwd=tmp_path, check=True, timeout=60)
    assert "all of it\n" in (tmp_path / "result.txt").read_text()
