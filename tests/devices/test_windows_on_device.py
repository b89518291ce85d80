"""A device that skips steps by itself trains what a plain loop trains, for any length of the window."""

import math

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import TrainingError
from nnlo.roles.peers import window
from tests.support import windows


@pytest.fixture(params=[1, 3])
def options(request, device, monkeypatch):
    monkeypatch.setattr(VirtualTransport, "is_fault_tolerant", False)
    return {"device": str(device)} | ({} if request.param == 1 else {"comm": VirtualWorld(request.param + 1)})


def test_any_window_gives_the_plain_loop(options):
    windows.check_any_window([0, 5], **options)


def test_a_run_that_has_skipped_a_step_resumes_within_an_epoch(options, tmp_path):
    windows.check_resume(tmp_path, **options)


@pytest.mark.parametrize("schedule", ["constant", "cosine"])
def test_rounds_count_the_applied_steps(schedule, options):
    settings = {"scheduler": None, "epochs": None, "rounds": 15, "schedule": schedule}
    expected = windows.train([5], **settings)
    assert len(expected[1]) == 15
    torch.testing.assert_close(windows.train([5], **settings, **options), expected, rtol=1e-4, atol=1e-5)


def test_a_fused_optimizer_object_skips_on_the_device(device):
    def train(fused, place):
        def make_optimizer(model):
            return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, fused=fused)

        return windows.train([0, 5], optimizer=make_optimizer, lr=None, momentum=None, device=place)

    torch.testing.assert_close(train(True, str(device)), train(False, "cpu"), rtol=1e-4, atol=1e-5)


def test_too_many_skipped_steps_within_a_window_end_the_training(options):
    with pytest.raises(TrainingError, match="2 updates in a row were inf or nan"):
        windows.train([4, 5], max_bad_updates=2, **options)


@pytest.mark.parametrize("extra", [{}, {"ema": 0.9}, {"scheduler": windows.make_scheduler}])
def test_cuda_finds_no_wait_within_a_window(extra, device, monkeypatch):
    if device.type != "cuda":
        pytest.skip("the stand-in counts its waits in test_waits.py")
    monkeypatch.setattr(window, "MOST_SECONDS", math.inf)
    modes = []

    def watch(*_):
        modes.append("error" if 17 <= len(modes) < 23 else "default")
        torch.cuda.set_sync_debug_mode(modes[-1])

    class Start(nnlo.Callback):
        changes_training = False

        def on_train_begin(self, logs):
            modes.clear()

    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    model.register_forward_pre_hook(watch)
    data = torch.randn(8 * 24, 4), torch.randint(2, (8 * 24,))
    try:
        nnlo.fit(model, data, batch=8, epochs=1, device=str(device), callbacks=[Start()], verbose=False, **extra)
    finally:
        torch.cuda.set_sync_debug_mode("default")
    assert modes.count("error") == 6
