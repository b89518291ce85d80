"""Many test bodies in one MPI job, since it is starting that takes long; one pytest result for each.

A test module says

    test_channels = bodies_test("bodies_channels.py", ranks=(2, 3))

and gets `test_channels[mpich-2-body_ping]`, ...: one job for each MPI and number of ranks, which runs the bodies of all
test modules. `others` are the numbers of ranks for MPIs other than MPICH, where a module is about roles rather than
messages.
"""

from __future__ import annotations

import ast
import functools
import importlib
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.mpi.cases import list_cases
from tests.mpi.launch import IMPLEMENTATIONS, JobFailure, Result, launch
from tests.mpi.run_bodies import merge

HERE = Path(__file__).parent
START = 20.0
"""Seconds that a job may take to start and to import, on a busy machine."""
LONGEST = 1500.0
"""Seconds for a job of many bodies, each of which has a limit of its own."""


def body_names(path: Path) -> list[str]:
    """The names of the bodies in a module, or of their cases. A module without cases is not imported."""
    tree = ast.parse(path.read_text(), str(path))
    bodies = [node for node in tree.body if isinstance(node, ast.FunctionDef) and node.name.startswith("body_")]
    if not any(body.decorator_list for body in bodies):
        return [body.name for body in bodies]
    had_mpi = "mpi4py.MPI" in sys.modules
    module = importlib.import_module(f"tests.mpi.{path.stem}")
    assert had_mpi or "mpi4py.MPI" not in sys.modules, f"{path.name} starts MPI: import MPI only if TYPE_CHECKING"
    return [name for body in bodies for name in list_cases(getattr(module, body.name))]


@dataclass(frozen=True)
class Body:
    """A function of a module, and the seconds that it may take."""

    path: Path
    name: str
    seconds: float

    def __str__(self) -> str:
        """As the runner is told."""
        return f"{self.path}::{self.name}::{self.seconds:g}"


def bodies_test(
    module: str,
    ranks: Sequence[int] = (2,),
    seconds: float = 20.0,
    others: Sequence[int] | None = None,
    sampled: bool = False,
    sweeps: str | None = None,
) -> Callable[..., None]:
    """A pytest function over every MPI, number of ranks and body of `module`, a file in this folder.

    `seconds` is what one body may take before it fails; the bodies after it still run, in a new job.
    If `sampled`, the bodies take turns with the MPIs, unless pytest has --all-cases. Only then do the bodies run whose
    names match the pattern `sweeps`.
    """
    path = HERE / module
    bodies = [Body(path, name, seconds) for name in body_names(path)]
    jobs = [(mpi, np) for mpi in IMPLEMENTATIONS for np in (ranks if others is None or mpi == "mpich" else others)]

    left_out = [body for body in bodies if sweeps and re.fullmatch(sweeps, body.name)]
    cases = [pytest.param(body, marks=pytest.mark.sweep if body in left_out else ()) for body in bodies]

    @pytest.mark.timeout(LONGEST)
    @pytest.mark.parametrize("body", cases, ids=lambda body: body.name)
    @pytest.mark.parametrize(("mpi", "np"), jobs, indirect=["mpi"])
    def test(mpi: str, np: int, body: Body, request: pytest.FixtureRequest) -> None:
        report = run_job(request.session, mpi, np)[body]
        if report["outcome"] == "skipped":
            pytest.skip(report["text"])
        assert report["outcome"] == "passed", report["text"]

    return pytest.mark.sampled(test) if sampled else test


@functools.cache
def run_job(session: pytest.Session, mpi: str, np: int) -> dict[Body, dict[str, str]]:
    """Runs in one job all bodies that pytest has selected for this MPI and number of ranks, from all test modules.

    Where pytest runs tests side by side, those of a job are for one of its processes: see tests/support/scheduling.py.
    """
    cases = [item.callspec.params for item in session.items if hasattr(item, "callspec")]
    cases = [case for case in cases if isinstance(case.get("body"), Body)]
    return run_bodies([case["body"] for case in cases if (case["mpi"], case["np"]) == (mpi, np)], mpi, np)


def run_bodies(bodies: Sequence[Body], mpi: str, np: int, forks: bool = True) -> dict[Body, dict[str, str]]:
    """{body: {"outcome": "passed" | "failed" | "skipped", "text": tracebacks or reason}}.

    A body that hangs or ends its rank takes its job with it; those after it are run in another one. forks: see
    `launch.Job`.
    """
    report: dict[Body, dict[str, str]] = {}
    waiting = list(bodies)
    while waiting:
        found, said = _one_job(waiting, mpi, np, forks)
        if not found:
            found = {waiting[0]: {"outcome": "failed", "text": f"the job ended in it: {said}"}}
        report |= found
        _explain_last(found, said)
        waiting = [body for body in waiting if body not in report]
    return report


def _one_job(bodies: list[Body], mpi: str, np: int, forks: bool) -> tuple[dict[Body, dict[str, str]], str]:
    by_text = {str(body): body for body in bodies}
    timeout = START + sum(body.seconds for body in bodies)
    with tempfile.TemporaryDirectory() as records:
        listing = Path(records, "bodies.txt")  # too long for the command line of a launcher
        listing.write_text("\n".join(by_text))
        runner = [sys.executable, HERE / "run_bodies.py", f"@{listing}", "--records", records]
        try:
            result: Result | JobFailure = launch(np, runner, mpi=mpi, timeout=timeout, forks=forks)
        except JobFailure as failure:
            result = failure
        found = merge(Path(records), list(by_text), np)
        return {by_text[text]: verdict for text, verdict in found.items()}, str(result)


def _explain_last(found: dict[Body, dict[str, str]], said: str) -> None:
    """Adds what the job said to the body that it ended in, whose own record may be short."""
    last = found[list(found)[-1]]
    if "did not come out of it" in last["text"]:
        last["text"] += f"\n{said}"
