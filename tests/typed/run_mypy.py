"""Runs mypy on the project, and on each call of `fit`, `init`, `predict` and `search` in the manual and the examples.

    python -m tests.typed.run_mypy    # what `make lint` runs

It is a single run, since a second one would load torch's types again. In the manual and the examples, only errors
within those calls count: the code around them has no annotations, and some of it is a fragment.
"""

from __future__ import annotations

import ast
import json
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from tests.support.pages import blocks_of

ROOT = Path(__file__).parents[2]
FUNCTIONS = ("fit", "init", "predict", "search")
#: A fragment uses names that it defines later or never, and an argument may call a function without annotations.
IGNORED_CODES = ("name-defined", "used-before-def", "has-type", "no-untyped-call")
#: A call that has to fail. Otherwise mypy has not found nnlo, or has given up, and its silence means nothing.
WRONG_CALL = "import nnlo\nnnlo.init(split_batch=True)\n"


def list_programs() -> Iterator[tuple[str, str]]:
    """Yield the path and the source of each example, and of the Python of each page."""
    for path in sorted((ROOT / "examples").rglob("*.py")):
        yield str(path.relative_to(ROOT)), path.read_text(encoding="utf-8")
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        yield str(path.relative_to(ROOT)), extract_program(path.read_text(encoding="utf-8"))


def extract_program(page: str) -> str:
    """Join the Python blocks of a page and the new sides of its diffs, with each line at its number in the page."""
    lines = ["import nnlo"] + [""] * page.count("\n")  # a fragment may lack the import
    for block in blocks_of(page):
        code = block.text.splitlines()
        if block.language == "diff":
            code = ["" if line.startswith("-") else line[1:] for line in code]
        if block.language in ("python", "diff") and _is_needed("\n".join(code)):
            lines[block.line : block.line + len(code)] = code
    return "\n".join(lines)


def _is_needed(code: str) -> bool:
    """Whether a block is Python. Raises SyntaxError if it is not, but has a call that would then go unchecked."""
    try:
        ast.parse(code)
    except SyntaxError:
        if any(f"nnlo.{name}(" in code for name in FUNCTIONS):
            raise
        return False
    return True


def find_calls(source: str) -> list[range]:
    """Return the line numbers of each call of the four functions."""
    names = {*FUNCTIONS, *(f"nnlo.{name}" for name in FUNCTIONS)}
    calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    return [range(call.lineno, call.end_lineno + 1) for call in calls if ast.unparse(call.func) in names]


def find_errors(programs: dict[str, str]) -> list[str]:
    """Run mypy once. Return its errors in the project and in the calls of `programs`, as "NAME:LINE: MESSAGE"."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]["files"]
    with tempfile.TemporaryDirectory() as folder:
        names = {f"manual_{number}.py": name for number, name in enumerate(programs)}
        for file, name in names.items():
            Path(folder, file).write_text(programs[name], encoding="utf-8")
        command = [sys.executable, "-m", "mypy", "--output", "json", *project, folder]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode != 1:
        sys.exit(f"mypy has not come to its end:\n{done.stdout}{done.stderr}")
    calls = {name: find_calls(source) for name, source in programs.items()}
    errors = []
    for report in map(json.loads, done.stdout.splitlines()):
        name = names.get(Path(report["file"]).name, report["file"])
        is_in_call = any(report["line"] in lines for lines in calls.get(name, ()))
        counts = name not in programs or (is_in_call and report["code"] not in IGNORED_CODES)
        if counts and report["severity"] == "error":
            errors.append(f"{name}:{report['line']}: {report['message']}  [{report['code']}]")
    return errors


def main() -> None:
    programs = {name: source for name, source in list_programs() if find_calls(source)}
    errors = find_errors(programs | {"wrong": WRONG_CALL})
    unexpected = [error for error in errors if not error.startswith("wrong:")]
    if unexpected:
        sys.exit("\n".join(unexpected))
    if not errors:
        sys.exit("mypy has accepted a misspelt keyword of nnlo.init")
    calls = sum(len(find_calls(source)) for source in programs.values())
    print(f"Success: no issues in the project, nor in {calls} calls of the manual and the examples")


if __name__ == "__main__":
    main()
