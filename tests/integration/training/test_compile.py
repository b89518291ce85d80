"""--compile and --deterministic; graphs are counted and run by torch's own kernels, since inductor takes a minute."""

import copy
import os
from functools import partial

import pytest
import torch
from torch import nn
from torch._dynamo.testing import CompileCounterWithBackend
from torch.utils.data import TensorDataset

import nnlo
from nnlo.errors import OptionsError, TrainingError
from tests.support.jobs import labelled

pytestmark = pytest.mark.slow
DATA = TensorDataset(*map(torch.from_numpy, labelled(22)))


def fit(model=None, **options):
    torch.manual_seed(0)
    model = model or nn.Sequential(nn.Linear(8, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 4))
    model.register_parameter("unused", nn.Parameter(torch.ones(2)))
    nnlo.fit(model, DATA, DATA, batch=8, epochs=2, optimizer="sgd", weight_decay=0.1, verbose=False, **options)
    return copy.deepcopy(model.state_dict())


def own_step(model, batch):
    output = model(batch[0])
    return {"loss": nn.functional.cross_entropy(output, batch[1]), "size": output.abs().mean()}


def dice(output, labels):
    return 1 - output.softmax(1).gather(1, labels.long()[:, None]).sum() / output.softmax(1).square().sum()


@pytest.fixture
def use_backend(monkeypatch):
    monkeypatch.setenv("CXX", "sh")
    return lambda backend: monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"loss": nn.CrossEntropyLoss()}, {"step": own_step}], ids=["default", "own"])
def test_one_graph_serves_all_batches_and_trains_the_same_weights(use_backend, options):
    counter = CompileCounterWithBackend("aot_eager")
    use_backend(counter)
    torch.testing.assert_close(fit(compile=True, **options), fit(**options))
    assert counter.frame_count == 1


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), dice], ids=["mean", "gathered"])
def test_one_graph_serves_all_micro_batches(use_backend, loss):
    counter = CompileCounterWithBackend("aot_eager")
    use_backend(counter)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 3), nn.Tanh(), nn.Linear(3, 4))
    expected = fit(copy.deepcopy(model), loss=loss)
    torch.testing.assert_close(fit(model, loss=loss, compile=True, micro_batch=3), expected)
    assert counter.frame_count == 1


def test_a_failure_of_the_compiler_names_the_flag(use_backend):
    use_backend(lambda graph, inputs: 1 / 0)
    with pytest.raises(TrainingError, match=r"cannot compile the step \(.*division by zero.*\): drop `compile`"):
        fit(compile=True, step=own_step)


def test_a_missing_compiler_is_one_line(monkeypatch):
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(OptionsError, match=r"`compile` needs a C\+\+ compiler, and there is no 'no-such-compiler'"):
        fit(compile=True, step=own_step, device="cpu")


def test_deterministic_kernels_last_for_the_run(monkeypatch):
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG", raising=False)
    seen = set()

    def settings():
        return torch.are_deterministic_algorithms_enabled(), os.environ.get("CUBLAS_WORKSPACE_CONFIG")

    def step(model, batch):
        seen.add(settings())
        return own_step(model, batch)

    torch.testing.assert_close(fit(step=step, deterministic=True), fit(step=own_step), rtol=0, atol=0)
    assert seen == {(True, ":4096:8")}
    assert settings() == (False, None)
