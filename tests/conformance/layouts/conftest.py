"""The table of layouts runs as bodies, like the modules of tests/mpi."""

from tests.mpi.conftest import pytest_generate_tests, pytest_runtest_makereport

__all__ = ["pytest_generate_tests", "pytest_runtest_makereport"]
