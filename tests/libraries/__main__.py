"""Proves the table in docs/howto/libraries.md: `python -m tests.libraries [PROGRAM ...]`, by `make test-libraries`.

Each program in programs/ runs as one job on three ranks, and prints what it has measured for its rows of the table.
No file here has the name of a test, so that pytest imports none of them.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
from pathlib import Path

from tests.mpi.launch import JobFailure, launch

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "howto" / "libraries.md"
PROGRAMS = sorted(path.stem for path in (Path(__file__).parent / "programs").glob("*.py"))

Table = dict[str, list[str]]
"""For the first cell of each row, the cells on several ranks and on a resume."""


def read_table() -> Table:
    rows = re.findall(r"^\| (.+?) \| (same|differs|fails) \| (\w+) \|", PAGE.read_text(), re.MULTILINE)
    return {name.replace("`", ""): cells for name, *cells in rows}


def run_program(program: str) -> Table:
    """The rows that a program has measured. JobFailure: it has failed, or has measured nothing."""
    command = [sys.executable, "-m", f"tests.libraries.programs.{program}"]
    with tempfile.TemporaryDirectory() as folder:
        variables = {"PYTHONPATH": str(ROOT), "HF_HOME": folder, "HF_HUB_OFFLINE": "1"}
        result = launch(3, command, cwd=folder, env=variables, timeout=100)
    rows = [json.loads(line) for line in re.findall(r"row: (.+)$", result.stdout, re.MULTILINE)]
    if result.code != 0 or not rows:
        raise JobFailure(f"{program} has failed", result)
    return {name: cells for name, *cells in rows}


def main() -> None:
    parser = argparse.ArgumentParser(description="Proves the table of libraries.")
    parser.add_argument("programs", nargs="*", metavar="PROGRAM", help=f"by default all: {', '.join(PROGRAMS)}")
    chosen = parser.parse_args().programs
    if unknown := set(chosen).difference(PROGRAMS):
        parser.error(f"there is no program {min(unknown)}: choose from {', '.join(PROGRAMS)}")

    table = read_table()
    unproved = set(table)
    faults = []
    for program in chosen or PROGRAMS:
        try:
            measured = run_program(program)
        except JobFailure as failure:
            print(failure, flush=True)
            faults.append(f"{program} has failed")
            continue
        for name, cells in measured.items():
            print(f"{name:50} 3 ranks: {cells[0]:8} resume: {cells[1]}", flush=True)
            unproved.discard(name)
            if cells != table.get(name):
                faults.append(f"{name}: measured {cells}, but {PAGE.name} says {table.get(name, 'nothing')}")

    if not chosen:
        faults += [f"{name}: no program has proved this row" for name in sorted(unproved)]
    if faults:
        sys.exit("\n".join(faults))
    print(f"{len(table) - len(unproved)} rows of {PAGE.name} hold")


if __name__ == "__main__":
    main()
