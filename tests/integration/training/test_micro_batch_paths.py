"""`micro_batch` beside the plain training: the set-up, predictions, the full batch, resumes, buckets and faults."""

import io
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data.sources import as_data
from tests.support.jobs import Built
from tests.support.micro_batches import (
    SIZES,
    STEPS,
    Network,
    assert_exact,
    batches,
    dice,
    make_optimizer,
    train_plainly,
)

X = torch.randn(600, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :3].argmax(1)
PAIRS = DataLoader(TensorDataset(X[:35], Y[:35]), 16)
FULL_BATCH = {"data": (X, Y), "batch": "all", "mode": "allreduce"}


def fit(model, data=PAIRS, comm=None, **options):
    options = {"optimizer": make_optimizer, "epochs": 2, **options}
    SIZES.clear()
    return nnlo.fit(model, data, comm=comm or VirtualWorld(2), verbose=False, **options)


def test_lazy_layers_and_all_evaluations_get_micro_batches():
    model = Network()
    model.layers[0] = nn.LazyLinear(8, dtype=torch.float64)
    fit(model, val_data=PAIRS, micro_batch=1, epochs=1, ema=0.5, model_accuracy=True, worker_accuracy=True)
    assert max(SIZES) == 1


@pytest.mark.parametrize("data", [X[:35], DataLoader([X[:20], X[20:35]], None)], ids=["rows", "own batches"])
def test_a_prediction_gets_micro_batches(data):
    model = Network()
    expected = model(X[:35]).detach()
    SIZES.clear()
    assert_exact(nnlo.predict(model, data, micro_batch=3), expected)
    assert max(SIZES) == 3


def test_the_dry_run_says_what_the_option_does():
    algo = nnlo.Algo("sgd", loss=dice)
    options = {"output": None, "micro_batch": 3}
    manager = nnlo.MPIManager(VirtualWorld(2), as_data(PAIRS), algo, Built(Network), 1, [], None, **options)
    SIZES.clear()
    assert "at most 3 samples at once, with two passes for the gathered loss" in str(manager.rehearse())
    assert max(SIZES) == 3


@pytest.mark.parametrize(("micro_batch", "most"), [(None, 256), (300, 300)])
@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), dice], ids=["mean", "gathered"])
def test_the_full_batch_has_micro_batches_by_default(loss, micro_batch, most):
    plain, model = Network(), Network()
    loss(plain(X), Y).backward()
    make_optimizer(plain).step()
    fit(model, loss=loss, micro_batch=micro_batch, epochs=1, **FULL_BATCH)
    assert max(SIZES) == most
    assert_exact(model.state_dict(), plain.state_dict())


class OwnNoise(nn.Module):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator()

    def forward(self, x):
        return x + torch.randn(x.shape, generator=self.generator) if self.training else x


@pytest.mark.parametrize("layer", [lambda: nn.BatchNorm1d(8), OwnNoise], ids=["BatchNorm", "own generator"])
def test_a_model_that_two_passes_would_change_gets_the_full_batch_at_once(layer):
    fit(Network(layer()), loss=dice, epochs=1, **FULL_BATCH)
    assert max(SIZES) == len(X)


@pytest.mark.parametrize(("before", "after"), [(None, 7), (70, None)])
@pytest.mark.parametrize("options", [{"loss": dice}, FULL_BATCH], ids=["gathered", "full batch"])
def test_a_run_resumes_with_another_size(options, before, after, tmp_path):
    whole, resumed = Network(), Network()
    fit(whole, micro_batch=before, checkpoint=tmp_path, checkpoint_interval=1, **options)
    fit(resumed, micro_batch=after, restore=tmp_path / "000001", **options)
    assert_exact(resumed.state_dict(), whole.state_dict())


@pytest.mark.parametrize("name", ["masked", "gathered"])
def test_the_others_go_on_without_a_lost_worker(name):
    plain, model = Network(), Network()
    train_plainly(plain, STEPS[name])
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 2, FaultKind.DIE)])
    assert fit(model, batches(), world, step=STEPS[name], split_batches=True, micro_batch=2)["lost"]
    assert_exact(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), dice], ids=["mean", "gathered"])
def test_buckets_leave_during_the_last_micro_batch(loss, monkeypatch):
    last_sizes = []
    all_reduce = VirtualTransport.all_reduce

    def note(*call, **keywords):
        if torch._C._current_graph_task_id() >= 0:
            last_sizes.append(SIZES[-1])
        return all_reduce(*call, **keywords)

    monkeypatch.setattr(VirtualTransport, "all_reduce", note)
    data = DataLoader(TensorDataset(X[:32], Y[:32]), 16)
    models = [Network(), Network()]
    for model, options in zip(models, ({"bucket_mib": 0}, {"bucket_mib": 1e-5, "micro_batch": 3}), strict=True):
        fit(model, data, VirtualWorld(3), loss=loss, split_batches=True, **options)
    assert set(last_sizes) == {2}  # a part has micro-batches of 3, 3 and 2
    assert_exact(*(model.state_dict() for model in models))


@pytest.mark.parametrize("options", [{"gather_loss": False}, {}], ids=["mean", "gathered"])
def test_fp16_repeats_all_micro_batches_after_an_overflow(options):
    losses = io.StringIO()  # a repeated step takes its entries out of a list

    def huge(output, labels):
        losses.write(".")
        return 1e3 * nn.functional.cross_entropy(output, labels)

    data = DataLoader(TensorDataset(X[:16].float(), Y[:16]), 16)
    models = [Network().float(), Network().float()]
    for model, size in zip(models, (None, 4), strict=True):
        given = options if size else {}
        calls = losses.tell()
        fit(model, data, loss=huge, amp="fp16", optimizer="sgd", lr=1e-4, epochs=1, micro_batch=size, **given)
    assert losses.tell() - calls > 6 * (1 if options else 4), "the loss has overflown at six scales or more"
    assert SIZES.count(4) < 12, "only the last attempt has left its entries"
    torch.testing.assert_close(*(model.state_dict() for model in models), atol=1e-4, rtol=0)


@pytest.mark.slow
def test_a_run_without_the_option_imports_none_of_it():
    script = (
        "import sys, torch, nnlo\n"
        "data = torch.randn(8, 2), torch.randn(8, 1)\n"
        "nnlo.fit(torch.nn.Linear(2, 1), data, data, loss='mse', epochs=1, verbose=False)\n"
        "assert 'nnlo.model.micro_batches' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
