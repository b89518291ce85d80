"""A custom loop on a device trains as on the CPU."""

import pytest
import torch
from torch.distributed.fsdp import fully_shard

from tests.support import sharded
from tests.support.device_jobs import launch_on_devices
from tests.support.loops import batches, classify, momentum_sgd, network, running, train, warnings_of_nnlo


@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour", "easgd"])
def test_the_result_is_that_of_the_cpu(mode, device):
    states = []
    for place in (str(device), "cpu"):
        with running(mode=mode, device=place) as run:
            assert run.device == torch.device(place)
            states.append(
                {name: value.cpu() for name, value in train(run, network(), batches(9), momentum_sgd).items()}
            )
    torch.testing.assert_close(*states)


@pytest.mark.parametrize("compress", [None, "fp16"])
def test_a_loss_scale_adds_no_wait_to_the_backward_pass(compress, device, count):
    def measure(is_enabled):
        with running(device=str(device), compress=compress) as run:
            model = network()
            scaler = torch.amp.GradScaler(device.type, enabled=is_enabled)
            model, optimizer, loader, scaler = run.prepare(model, momentum_sgd(model), batches(9), scaler)
            for _ in run.epochs(1):
                for batch in loader:
                    optimizer.zero_grad()
                    count.clear()
                    run.backward(scaler.scale(classify(model, batch)))
                    waits = count["blocking"]
                    scaler.step(optimizer)
                    scaler.update()
            return waits, run.finish()["epochs"][0]["loss"]

    assert measure(True) == measure(False)


@pytest.mark.parametrize("is_on_cpu", [True, False])
def test_a_mesh_on_another_device_is_warned_of(is_on_cpu, device):
    with warnings_of_nnlo() as texts, sharded.running(device="cpu" if is_on_cpu else str(device)) as run:
        run.prepare(fully_shard(network().to(device)))
    assert any("mesh=init_device_mesh('cpu'" in text for text in texts) == is_on_cpu


@pytest.mark.slow
def test_fully_shard_and_sync_batch_norm_on_two_workers(device):
    if device.type != "standin" and torch.accelerator.device_count() < 2:
        pytest.skip("needs two devices")
    result = launch_on_devices(2, "-m", "tests.support.device_loops", device.type)
    assert result.code == 0, result
