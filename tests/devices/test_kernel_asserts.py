"""A probe that fails leaves the device usable, although a kernel's assert would end all work of the process."""

import copy
import subprocess
import sys

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts

#: Each takes a matrix of 4 by 4 probabilities, and 4 indices. It fails if one of these is 4.
KERNELS = {
    "index": lambda x, i: x[:, i],
    "index after a mask": lambda x, i: x.view(2, 2, 4)[torch.eye(2, device=x.device).bool(), i[2:]],
    "index_put": lambda x, i: x.index_put((i,), x),
    "assignment": lambda x, i: x.__setitem__(i, 0.0),
    "index_select": lambda x, i: x.index_select(1, i),
    "index_add": lambda x, i: x.index_add(0, i, x),
    "index_copy": lambda x, i: x.index_copy(0, i, x),
    "index_fill": lambda x, i: x.index_fill(0, i, 1.0),
    "gather": lambda x, i: x.gather(1, i[:, None]),
    "scatter": lambda x, i: x.scatter(1, i[:, None], 1.0),
    "scatter_add": lambda x, i: x.scatter_add(1, i[:, None], x),
    "scatter_reduce": lambda x, i: x.scatter_reduce(1, i[:, None], x, "amax"),
    "take": lambda x, i: x.take(4 * i),
    "embedding": lambda x, i: F.embedding(i, x),
    "embedding_bag": lambda x, i: F.embedding_bag(i[None], x),
    "cross_entropy": F.cross_entropy,
    "cross_entropy of images": lambda x, i: F.cross_entropy(x.view(1, 4, 2, 2), i.view(1, 2, 2)),
    "multi_margin_loss": F.multi_margin_loss,
    "binary_cross_entropy": lambda x, i: F.binary_cross_entropy(i / 3, x[0]),
    "bernoulli": lambda x, i: torch.bernoulli(i / 3),
    "multinomial": lambda x, i: torch.multinomial(3.5 - i, 2, replacement=True),
    "masked_scatter": lambda x, i: x[0].masked_scatter(i != 3, x[1, :3]),
}


@pytest.mark.parametrize("name", KERNELS)
@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode], ids=["grad", "inference"])
def test_a_bad_argument_raises_as_on_a_cpu_and_a_good_one_passes(name, mode, device):
    x = torch.rand(4, 4).to(device)
    good, bad = (torch.tensor([2, 0, 1, last]).to(device) for last in (3, 4))
    with mode(), catch_kernel_asserts(device):
        with pytest.raises((IndexError, RuntimeError)):
            KERNELS[name](x.clone(), bad)
        KERNELS[name](x.clone(), good)
    assert good.sum().item() == 6


def test_negative_indices_and_ignored_labels_pass(device):
    x = torch.rand(4, 4)
    labels = torch.tensor([1, -100, 3, 0])
    with catch_kernel_asserts(device):
        assert torch.equal(x.to(device)[[-4, 3]].cpu(), x[[0, 3]])
        loss = F.cross_entropy(x.to(device), labels.to(device))
    assert loss.item() == pytest.approx(F.cross_entropy(x, labels).item(), rel=1e-5)


def test_the_memory_that_dropout_fills_is_not_taken_for_probabilities(device):
    with catch_kernel_asserts(device):
        mask = torch.full((100,), torch.nan, device=device).bernoulli_(0.5)
    assert set(mask.tolist()) == {0, 1}


LAZILY_COMPILED = """
import sys, torch
if sys.argv[1] == "standin":
    import tests.support.standin
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts

x = torch.ones(2, device=sys.argv[1])
with catch_kernel_asserts(x.device):
    assert torch.compile(lambda x: x * 2, backend="eager", fullgraph=True)(x).tolist() == [2, 2]
"""


@pytest.mark.slow
def test_a_probe_may_be_the_first_to_import_the_compiler(device):
    result = subprocess.run([sys.executable, "-c", LAZILY_COMPILED, device.type], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


@pytest.mark.standin
@pytest.mark.parametrize("name", KERNELS)
def test_without_the_check_the_stand_in_refuses_all_further_work(name, device):
    x = torch.rand(4, 4).to(device)
    with pytest.raises(RuntimeError, match="device-side assert"):
        KERNELS[name](x, torch.tensor([2, 0, 1, 4]).to(device))
    with pytest.raises(RuntimeError, match="device-side assert"):
        x + 1


def mix_up(model, batch):
    """Needs a full batch."""
    x, y = batch
    partner = torch.arange(8, device=x.device).roll(1)
    return F.mse_loss(model(0.7 * x + 0.3 * x[partner]), x) + 0 * y.sum()


def retrieve(model, batch):
    """The labels are positions in the batch."""
    x, positions = batch
    return F.cross_entropy(model(x) @ model(x.flip(1)).T, positions)


def collate(samples):
    return torch.stack(samples), torch.arange(len(samples))


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("step", [mix_up, retrieve])
def test_a_step_that_needs_its_whole_batch_trains_as_in_a_plain_loop(step, workers, device):
    torch.manual_seed(0)
    loader = DataLoader(list(torch.randn(32, 6, dtype=torch.float64)), 8, collate_fn=collate)
    model = nn.Linear(6, 6).double()
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for batch in loader:
        optimizer.zero_grad()
        step(plain, batch).backward()
        optimizer.step()
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 1, "device": str(device), "verbose": False}
    history = nnlo.fit(model, loader, loader, step=step, comm=VirtualWorld(1 + workers), **options)
    torch.testing.assert_close(model.weight, plain.weight)
    expected = sum(step(plain, batch).item() for batch in loader) / len(loader)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(expected)


def test_a_metric_function_may_fail_on_regrouped_samples(device):
    def step(model, batch):
        x, positions = batch
        scores = model(x) @ model(x).T
        return {"loss": F.cross_entropy(scores, positions), "output": model(x), "labels": positions}

    def own_score(output, positions):
        return output[positions, 0].mean()

    torch.manual_seed(0)
    loader = DataLoader(list(torch.randn(16, 6)), 16, collate_fn=collate)
    model = nn.Linear(6, 6)
    scores = [nnlo.evaluate(model, loader, step=step, metrics=[own_score], device=on) for on in ("cpu", str(device))]
    assert scores[1] == pytest.approx(scores[0], rel=1e-4)
