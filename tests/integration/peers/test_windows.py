"""The length of a window changes neither the weights nor the history."""

import pytest

from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.comm.virtual.world import VirtualWorld
from tests.support import windows


@pytest.fixture(params=["one process", "three workers", "workers that may be lost"])
def options(request, monkeypatch):
    monkeypatch.setattr(VirtualTransport, "is_fault_tolerant", request.param != "three workers")
    return {} if request.param == "one process" else {"comm": VirtualWorld(4)}


@pytest.mark.sampled(1)
def test_any_window_gives_the_plain_loop_with_a_scheduler_an_average_and_skipped_steps(options):
    windows.check_any_window([0, 5], **options)


@pytest.mark.sampled(1)
def test_a_run_that_has_skipped_a_step_resumes_within_an_epoch(options, tmp_path):
    windows.check_resume(tmp_path, **options)
