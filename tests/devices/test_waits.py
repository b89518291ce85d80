"""When the host waits for its device, and for whose work the device's time counts."""

import re

import numpy as np
import pytest
import torch

import nnlo
from nnlo.data.arrays.rows import take_rows
from nnlo.tensors.staging import Staging
from tests.support import loops
from tests.support.device_jobs import launch_on_devices

pytestmark = pytest.mark.standin


def test_a_loop_in_one_process_waits_once_a_step_and_after_the_fetch():
    from tests.support.device_waits import OVERLAPPING, Step, measure_loop

    found = {name: measure_loop(None, options, **habits) for name, (options, habits) in OVERLAPPING.items()}
    assert found == dict.fromkeys(found, Step(1, idles=False))


def test_a_loop_without_streams_does_so_too(device, monkeypatch):
    from tests.support.device_waits import measure_loop

    monkeypatch.delattr(torch.get_device_module(device), "stream")
    assert measure_loop(None, {}) == (1, False)


@pytest.mark.parametrize("mode", ["local", "downpour", "easgd"])
def test_other_modes_wait_once_in_each_exchange(mode, device):
    from tests.support.device_waits import train, with_unused_parameter

    with loops.running(mode=mode, sync_every=1, device=str(device)) as run:
        probe, weights = train(run, with_unused_parameter)
    assert probe.waits == 1
    with loops.running(mode=mode, sync_every=1, device="cpu") as run:
        loops.assert_close(weights, train(run, with_unused_parameter)[1])


def test_rows_of_a_tensor_on_the_device_are_taken_without_a_wait(device, count):
    rows = take_rows(torch.arange(5, device=device), np.array([3, 1]))
    assert count["blocking"] == 0
    assert rows.tolist() == [3, 1]


def test_fit_in_one_process_waits_once_in_a_window_and_only_for_the_sums():
    from tests.support.device_waits import MOST_DOWNLOADED, WINDOWED, measure_fit

    for name, options in WINDOWED.items():
        waits, downloaded = measure_fit(None, **options)
        assert waits == 1 and downloaded <= MOST_DOWNLOADED, name


@pytest.mark.parametrize(("fused", "waits"), [(True, 1), (None, 1), (False, 1 + 8)])
def test_only_an_optimizer_without_a_fused_form_waits_in_each_step(fused, waits):
    from tests.support.device_waits import measure_fit

    assert measure_fit(None, optimizer=lambda model: torch.optim.Adam(model.parameters(), fused=fused))[0] == waits


def test_a_frozen_layer_in_the_optimizer_costs_no_wait():
    from tests.support.device_waits import measure_fit

    def make():
        model = loops.network()
        model[0].requires_grad_(False)
        return model

    assert measure_fit(None, make, optimizer=loops.momentum_sgd)[0] == 1


def test_tensors_that_a_skipped_step_would_put_back_cost_no_wait():
    from tests.support.device_waits import measure_fit

    class Averages(torch.nn.Module):
        mean = 0.0

        def __init__(self):
            super().__init__()
            self.register_buffer("passes", torch.tensor(0))

        def forward(self, x):
            self.passes += 1
            self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
            return x - self.mean

    assert measure_fit(None, lambda: torch.nn.Sequential(Averages(), loops.network()))[0] == 1


def test_an_unused_parameter_costs_one_process_one_wait_a_step():
    from tests.support.device_waits import measure_fit, with_unused_parameter

    assert measure_fit(None, with_unused_parameter)[0] == 1 + 8


def test_a_callback_that_changes_the_training_waits_in_each_step_but_gets_no_weights():
    from tests.support.device_waits import MOST_DOWNLOADED, measure_fit

    class Decay(nnlo.Callback):
        def on_train_batch_end(self, batch, logs):
            self.manager.lr *= 0.9

    waits, downloaded = measure_fit(None, callbacks=[Decay()])
    assert waits == 8 and downloaded <= MOST_DOWNLOADED


def test_a_loss_that_is_read_late_is_still_found_not_to_be_finite(device):
    def record(place):
        def loss(model, batch):
            return loops.classify(model, batch) + torch.where(batch[2][0] == 15, torch.inf, 0.0)

        with loops.running(device=place, log_every=1) as run:
            loops.train(run, loops.network(), loops.batches(5), loss=loss)
        history = run.finish()
        return [epoch["refused"] for epoch in history["epochs"]], [step["loss"] for step in history["steps"]]

    expected = record("cpu")
    assert all(expected[0])
    torch.testing.assert_close(record(str(device)), expected)


def test_an_object_that_moves_itself_is_asked_not_to_block(device, count):
    class Encoding:
        def to(self, device, non_blocking=False):
            return torch.ones(2).pin_memory().to(device, non_blocking=non_blocking)

    staging = Staging(device)
    moved = staging.finish_batch(staging.start_batch(Encoding()))
    assert not count["blocking"]
    assert moved.tolist() == [1, 1]


def test_a_loader_may_reuse_a_pinned_buffer(device):
    buffer = torch.zeros(1).pin_memory()
    loader = torch.utils.data.DataLoader(range(3), collate_fn=lambda samples: buffer.fill_(samples[0]))
    with loops.running(device=str(device)) as run:
        assert torch.cat(list(run.prepare(loader))).tolist() == [0, 1, 2]


@pytest.mark.slow
def test_three_workers_count_their_waits_and_find_a_slow_and_a_hanging_device():
    result = launch_on_devices(3, "-m", "tests.support.device_waits")
    assert result.code != 0, result
    assert "now the device of rank 1 hangs" in result.stderr, result
    assert re.findall(r"rank (\d) on \S+ hangs: (.*) for 4 s", result.stderr) == [
        ("1", "it has read or computed one batch")
    ], result
