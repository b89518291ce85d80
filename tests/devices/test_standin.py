"""The stand-in computes as the CPU does, counts what crosses, and shows a missing wait."""

import copy

import pytest
import torch
from torch import nn

from nnlo.tensors.flat import FlatModel, Layout
from nnlo.tensors.placement import move_module
from tests.support.device_jobs import launch_on_devices

pytestmark = pytest.mark.standin


@pytest.fixture
def streams(device):
    return torch.get_device_module(device)


def pinned(*values):
    return torch.tensor(values).pin_memory()


def test_it_is_the_accelerator_and_no_cpu(device):
    assert torch.accelerator.current_accelerator().type == device.type
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device=device) + torch.ones(2)
    with pytest.raises(TypeError, match="numpy"):
        torch.ones(2, device=device).numpy()


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Sequential(nn.Conv1d(3, 4, 3), nn.BatchNorm1d(4), nn.Dropout(0.5)),
        lambda: nn.LSTM(4, 5),
        lambda: nn.GRU(4, 5),
        lambda: nn.TransformerEncoderLayer(4, 2, 8),
    ],
)
def test_gradients_have_the_bits_of_the_cpu(device, make):
    x = torch.randn(2, 3, 4)
    model = make()
    moved = copy.deepcopy(copy.deepcopy(model).to(device))
    for module, inputs in ((model, x), (moved, x.to(device))):
        torch.manual_seed(1)
        module(inputs)[0].square().sum().backward()
    assert all(torch.equal(a.grad, b.grad.cpu()) for a, b in zip(model.parameters(), moved.parameters(), strict=True))


@pytest.mark.parametrize("keeps_objects", [True, False], ids=["as-cuda", "new-parameters"])
def test_a_moved_parameter_keeps_its_hooks_and_attributes(device, monkeypatch, keeps_objects):
    monkeypatch.setattr(torch.__future__, "_overwrite_module_params_on_conversion", not keeps_objects)
    layer = nn.Linear(2, 1, bias=False)
    weight = layer.weight
    weight.label = "kept"
    weight.grad = torch.ones(1, 2)
    weight.register_hook(lambda gradient: 2 * gradient)
    accumulated = []
    weight.register_post_accumulate_grad_hook(lambda parameter: accumulated.append(parameter.grad.tolist()))
    move_module(layer, device)(torch.ones(2, device=device)).backward()
    assert (layer.weight is weight) == keeps_objects
    assert (layer.weight.device, layer.weight.label, accumulated) == (device, "kept", [[[3, 3]]])


def test_views_of_a_flat_model_get_storages_of_their_own(device, streams):
    model = nn.BatchNorm1d(4).to(device)
    flat = FlatModel(model, Layout.of(model), torch.zeros(8, device=device), torch.zeros(8, device=device))
    flat.separate_storages()
    for tensor, vector in ((model.bias, flat.vector), (model.running_var, flat.buffers)):
        assert (tensor.data_ptr(), tensor.untyped_storage().nbytes()) == (vector[4:].data_ptr(), 16)
    streams.synchronize()
    model.running_var.add_(1)
    with streams.stream(streams.Stream()), pytest.raises(AssertionError, match="without waiting"):
        torch.empty(8).pin_memory().copy_(flat.buffers, non_blocking=True)


def test_complex_numbers(device):
    x = torch.tensor([1 + 2j], device=device)
    assert (x.conj() * x).tolist() == [5]


def test_a_number_in_the_place_of_a_tensor(device):
    assert (torch.tensor([True, False], device=device) ^ True).tolist() == [False, True]
    assert (torch.tensor([5, 6], device=device) % 4).tolist() == [1, 2]


def test_its_generator_is_its_own(device, streams):
    host, own = torch.get_rng_state(), streams.get_rng_state()
    first = torch.rand(3, device=device).tolist()
    assert torch.equal(host, torch.get_rng_state())
    streams.set_rng_state(own)
    assert torch.rand(3, device=device).tolist() == first


def test_a_generator_can_be_made_for_it(device):
    generator = torch.Generator(device=device).manual_seed(3)
    expected = torch.rand(3, generator=torch.Generator().manual_seed(3))
    assert isinstance(generator, torch.Generator)
    assert torch.rand(3, device=device, generator=generator).tolist() == expected.tolist()
    with pytest.raises(RuntimeError, match="device type for generator"):
        torch.rand(3, device=device, generator=torch.Generator())


@pytest.mark.slow
def test_two_devices_have_the_rules_of_cuda(monkeypatch):
    monkeypatch.setenv("STANDIN_DEVICES", "2")
    result = launch_on_devices(None, "-m", "tests.support.two_devices")
    assert result.code == 0, result


def test_counts(device, count):
    x = torch.ones(10).to(device) + pinned(1.0).to(device, non_blocking=True)
    x.sum().item()
    x.cpu()
    assert count == {"to device": 44, "to host": 44, "blocking": 3}


def test_a_copy_to_the_host_ends_when_it_is_waited_for(device, streams):
    target = pinned(0.0)
    target.copy_(torch.ones(1, device=device), non_blocking=True)
    done = streams.current_stream().record_event()
    assert target.isnan()
    done.synchronize()
    assert target == 1


def test_kernels_see_a_copy_on_a_side_stream_after_waiting_for_it(device, streams):
    side = streams.Stream()
    with streams.stream(side):
        x = pinned(1.0).to(device, non_blocking=True)
    assert x.isnan()
    streams.current_stream().wait_stream(side)
    assert x == 1


def test_changing_the_source_of_a_copy_in_flight_fails(device, streams):
    source = pinned(1.0)
    source.to(device, non_blocking=True)
    source.zero_()
    with pytest.raises(AssertionError, match="changed on the host"):
        streams.synchronize()


def test_a_side_stream_has_to_wait_for_kernels(device, streams):
    x = torch.ones(1, device=device)
    target = pinned(0.0)
    side = streams.Stream()
    with streams.stream(side), pytest.raises(AssertionError, match="without waiting"):
        target.copy_(x, non_blocking=True)
    side.wait_stream(streams.current_stream())
    with streams.stream(side):
        target.copy_(x, non_blocking=True)
    x.zero_()
    with pytest.raises(AssertionError, match="changed on the device"):
        side.synchronize()


def test_queued_work_ends_when_the_host_waits_for_it(device, streams, count):
    from tests.support.standin import work

    begin, end = streams.Event(enable_timing=True), streams.Event(enable_timing=True)
    begin.record()
    first = work(0.01)
    second = work()
    end.record()
    assert not first.query()
    first.synchronize()
    assert (first.query(), second.query()) == (True, False)
    with pytest.raises(RuntimeError, match="must be completed"):
        begin.elapsed_time(end)
    torch.ones((), device=device).item()
    assert begin.elapsed_time(end) >= 10
    assert count["blocking"] == 2
