"""Turns the bodies of a module into the cases of its `bodies_test`."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.mpi.bodies import SECONDS, list_bodies


@pytest.hookimpl(trylast=True)  # so that a test's name begins with its job
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if mark := metafunc.definition.get_closest_marker("bodies"):
        metafunc.parametrize("body", list_bodies(metafunc.module, **mark.kwargs), ids=lambda body: body.name)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """--durations names the slow bodies, and not the first of each job, which waits for all."""
    report = yield
    if report.when == "call":
        report.duration = item.stash.get(SECONDS, report.duration)
    return report
