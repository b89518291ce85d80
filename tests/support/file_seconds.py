"""Prints the seconds of each test file at the end of a run, the dearest first."""

from collections import Counter

import pytest


class FileSeconds:
    """A plugin. Its seconds are those of the clock, so they include the wait for a core beside other tests."""

    def __init__(self) -> None:
        self._seconds = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(self, terminalreporter) -> None:
        terminalreporter.section("seconds of each file")
        for file, seconds in self._seconds.most_common():
            terminalreporter.line(f"{seconds:7.1f} {file}")
