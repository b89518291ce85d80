"""What torch assumes on a GPU holds during a run: aligned tensors, the addresses that graphs hold, and one stream."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.addresses import X, Y, assert_same_model, fit, make_odd_model, train_in_loop, train_plainly
from tests.support.device_jobs import launch_on_devices


@pytest.fixture
def cuda(device):
    if device.type != "cuda":
        pytest.skip("needs CUDA")


def require_alignment(model, _):
    tensors = {**dict(model.named_parameters()), **dict(model.named_buffers())}
    assert [name for name, one in tensors.items() if one.is_floating_point() and one.data_ptr() % 16] == []


@pytest.mark.parametrize("way", ["one process", "three workers", "downpour", "custom loop"])
def test_parameters_and_buffers_are_aligned_in_every_pass(way, device):
    model = make_odd_model()
    plain = train_plainly(copy.deepcopy(model))
    model.register_forward_pre_hook(require_alignment)
    if way == "custom loop":
        train_in_loop(model, device)
    else:
        ways = {"three workers": {"comm": VirtualWorld(4)}, "downpour": {"comm": VirtualWorld(2), "mode": "downpour"}}
        score = fit(model, device, **ways.get(way, {}))
        assert score == pytest.approx(F.cross_entropy(plain.eval()(X), Y).item())
    assert_same_model(model, plain)


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("train", [fit, train_in_loop])
def test_a_graphed_model_trains_as_in_a_plain_loop(train, device):
    model = make_odd_model()
    plain = train_plainly(copy.deepcopy(model))
    start = copy.deepcopy(model.state_dict())
    torch.cuda.make_graphed_callables(model.to(device), (X[:6].to(device),))
    model.load_state_dict(start)  # the capture has moved the statistics
    train(model, device)
    assert_same_model(model, plain)


class MixedTypes(nn.Module):
    """Neither parameter can be a view of the vector: one has another type, and the other would be misaligned."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(1, dtype=torch.float32))
        self.layer = nn.Linear(5, 3).double()

    def forward(self, x):
        return self.layer(x) * self.scale


def test_parameters_of_several_types_get_their_values(device):
    model = MixedTypes()
    plain = train_plainly(copy.deepcopy(model))
    fit(model, device)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=1e-5, atol=1e-6)


def test_the_thread_of_a_step_has_the_stream_of_the_caller(device):
    module = torch.get_device_module(device)
    model = make_odd_model()
    plain = train_plainly(copy.deepcopy(model))
    stream = module.Stream(device)
    seen = set()
    model.register_forward_pre_hook(lambda *_: seen.add(module.current_stream() == stream))
    stream.wait_stream(module.current_stream())
    # CUDA runs a backward pass on the stream of its forward pass. The stand-in does so only within one thread.
    with module.stream(stream), torch.autograd.set_multithreading_enabled(device.type != "standin"):
        fit(model, device, comm=VirtualWorld(3))
    assert seen == {True}
    assert_same_model(model, plain)


@pytest.mark.slow
@pytest.mark.standin
def test_batchnorm_is_synchronised_on_a_stream_of_the_model():
    result = launch_on_devices(2, "-m", "tests.support.model_stream")
    assert result.code == 0, result


class KnowsItsDevice(nn.Linear):
    """As a LightningModule does, it notes its device in `to`."""

    device = torch.device("cpu")

    def to(self, device):
        self.device = torch.device(device)
        return super().to(device)

    def forward(self, x):
        return super().forward(x + torch.zeros(5, device=self.device))


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_module_that_notes_its_device_is_told_of_each_move(is_nested, device):
    layer = KnowsItsDevice(5, 3).double()
    fit(nn.Sequential(layer) if is_nested else layer, device)
    assert layer.device == layer.weight.device == torch.device("cpu")


class Recurrent(nn.Module):
    """Notes how often cuDNN seeds its dropout. torch draws from the generator for nothing else here."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(5, 3, 2, dropout=0.2)

    def forward(self, x):
        self.lstm.flatten_parameters()
        generator = torch.cuda.default_generators[0]
        before = generator.get_offset()
        output = self.lstm(x[None].float())[0][0]
        SEEDINGS.append(generator.get_offset() != before)
        return output


SEEDINGS = []


class Samples(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return X[row], Y[row]


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("dataset", [Samples(), Stream()], ids=["map", "stream"])
def test_seeding_the_samples_leaves_the_dropout_of_cudnn_alone(dataset, device):
    nnlo.fit(Recurrent(), DataLoader(dataset, 2), epochs=1, device=str(device), verbose=False)
    assert SEEDINGS[-8:] == [False] * 8


@pytest.mark.usefixtures("cuda")
def test_a_deterministic_run_with_cudnn_dropout_resumes_to_the_same_bits(device, tmp_path):
    first = Recurrent()

    def train(epochs, folder):
        model = copy.deepcopy(first)
        options = {"deterministic": True, "seed": 1, "checkpoint": tmp_path / folder, "restore": "auto"}
        nnlo.fit(model, TensorDataset(X, Y), batch=6, epochs=epochs, device=str(device), verbose=False, **options)
        return model.state_dict()

    train(1, "broken")
    torch.testing.assert_close(train(3, "broken"), train(3, "whole"), rtol=0, atol=0)
