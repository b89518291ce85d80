"""Many test bodies in one MPI job, since it is starting that takes long; one pytest result for each.

A module bodies_channels.py with functions `body_*(comm)` says

    test = bodies_test(ranks=(2, 3))

and gets `test[mpich-2-body_ping]`, ...: one job for each MPI and number of ranks, which runs the bodies of all modules.
"""

from __future__ import annotations

import functools
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.mpi.cases import list_cases, read_most_cases
from tests.mpi.launch import IMPLEMENTATIONS, SLOW, Job, JobFailure, Result
from tests.mpi.run_bodies import merge

HERE = Path(__file__).parent
START = 20.0
"""Seconds that a job may take to start and to import, on a busy machine."""
LONGEST = 2400.0
"""Seconds for a job of many bodies, each of which has a limit of its own."""
SECONDS = pytest.StashKey[float]()
"""How long the body of a test has run."""


@dataclass(frozen=True)
class Body:
    """A function of a module, and the seconds that it may take. The other fields are for sampling."""

    path: Path
    name: str
    seconds: float
    most_cases: int | None = None
    arguments: dict[str, Any] = field(default_factory=dict, compare=False)

    def __str__(self) -> str:
        """As the runner is told."""
        return f"{self.path}::{self.name}::{self.seconds:g}"


def list_bodies(module: ModuleType, seconds: float) -> list[Body]:
    """The bodies of a module, or their cases."""
    functions = [value for name, value in vars(module).items() if name.startswith("body_")]
    return [
        Body(Path(module.__file__), name, seconds, read_most_cases(function), arguments)
        for function in functions
        for name, arguments in list_cases(function).items()
    ]


def bodies_test(
    ranks: Sequence[int], seconds: float = 20.0, others: Sequence[int] | None = None, sampled: bool = False
) -> Callable[..., None]:
    """A pytest function over every MPI, number of ranks and body of its module; conftest.py gives it the bodies.

    Args:
        ranks: The sizes of the jobs.
        seconds: What one body may take before it fails; the bodies after it still run, in a new job.
        others: The sizes for MPIs other than MPICH, where a module is about roles rather than messages.
        sampled: Whether the bodies take turns with the MPIs, unless pytest has --all-cases.
    """
    jobs = [(mpi, np) for mpi in IMPLEMENTATIONS for np in (ranks if others is None or mpi == "mpich" else others)]

    @pytest.mark.bodies(seconds=seconds)
    @pytest.mark.timeout(LONGEST)
    @pytest.mark.parametrize(("mpi", "np"), jobs, indirect=["mpi"])
    def test(mpi: str, np: int, body: Body, request: pytest.FixtureRequest) -> None:
        report = run_job(request.session, mpi, np)[body]
        request.node.stash[SECONDS] = report.get("seconds", 0.0)
        if report["outcome"] == "skipped":
            pytest.skip(report["text"])
        assert report["outcome"] == "passed", report["text"]

    return pytest.mark.sampled(test) if sampled else test


@functools.cache
def run_job(session: pytest.Session, mpi: str, np: int) -> dict[Body, dict[str, Any]]:
    """Runs in one job all bodies that pytest has selected for this MPI and number of ranks, from all modules.

    Where pytest runs tests side by side, those of a job are for one of its processes: see tests/support/scheduling.py.
    """
    cases = [item.callspec.params for item in session.items if hasattr(item, "callspec")]
    cases = [case for case in cases if isinstance(case.get("body"), Body)]
    return run_bodies([case["body"] for case in cases if (case["mpi"], case["np"]) == (mpi, np)], mpi, np)


def run_bodies(bodies: Sequence[Body], mpi: str, np: int, forks: bool = True) -> dict[Body, dict[str, Any]]:
    """{body: {"outcome": "passed" | "failed" | "skipped", "text": tracebacks or reason, "seconds": ...}}.

    A body that hangs or ends its rank takes its job with it; those after it are run in another one. forks: see
    `launch.Job`.
    """
    report: dict[Body, dict[str, Any]] = {}
    waiting = list(bodies)
    while waiting:
        found, said = _one_job(waiting, mpi, np, forks)
        if not found:
            found = {waiting[0]: {"outcome": "failed", "text": f"the job ended in it: {said}"}}
        report |= found
        _explain_last(found, said)
        waiting = [body for body in waiting if body not in report]
    return report


def _one_job(bodies: list[Body], mpi: str, np: int, forks: bool) -> tuple[dict[Body, dict[str, Any]], str]:
    by_text = {str(body): body for body in bodies}
    patience = SLOW * START + max(body.seconds for body in bodies)
    with tempfile.TemporaryDirectory() as records:
        listing = Path(records, "bodies.txt")  # too long for the command line of a launcher
        listing.write_text("\n".join(by_text))
        runner = [sys.executable, HERE / "run_bodies.py", f"@{listing}", "--records", records]
        try:
            with Job(np, runner, mpi=mpi, forks=forks) as job:
                _wait_while_records_grow(job, Path(records), patience)
                result: Result | JobFailure = job.finish(timeout=0)
        except JobFailure as failure:
            result = failure
        found = merge(Path(records), list(by_text), np)
        return {by_text[text]: verdict for text, verdict in found.items()}, str(result)


def _wait_while_records_grow(job: Job, records: Path, patience: float) -> None:
    """Returns when the job has ended, or when no body has for `patience` seconds, however many bodies are left."""
    size, deadline = 0, time.monotonic() + patience
    while job.process.poll() is None and time.monotonic() < deadline:
        time.sleep(0.05)
        if (grown := sum(path.stat().st_size for path in records.glob("*.jsonl"))) > size:
            size, deadline = grown, time.monotonic() + patience


def _explain_last(found: dict[Body, dict[str, Any]], said: str) -> None:
    """Adds what the job said to the body that it ended in, whose own record may be short."""
    last = found[list(found)[-1]]
    if "did not come out of it" in last["text"]:
        last["text"] += f"\n{said}"
