"""With `amp` or TF32, the trials compute in full float32, and all other passes as the training does."""

import copy
import subprocess
import sys

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError

X = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Only16Bits(nn.Module):
    """As a flash attention kernel."""

    def forward(self, x):
        if x.dtype is torch.float32:
            raise RuntimeError("no kernel for float32")
        return x


def make_program(kind):
    torch.manual_seed(0)
    middle = Only16Bits() if kind == "kernel" else nn.Identity()
    first = nn.LazyLinear(16) if kind == "lazy" else nn.Linear(8, 16)
    model = nn.Sequential(first, middle, nn.Tanh(), nn.Linear(16, 3))
    return model, DataLoader(TensorDataset(X if kind in ("kernel", "float32") else X.bfloat16(), Y), 16)


def run_with_autocast(model, x):
    with torch.autocast("cpu", torch.bfloat16):
        return model(x).float()


def is_whole(caplog):
    return "each batch whole" in caplog.text


@pytest.mark.parametrize("kind", ["features", "kernel", "float32"])
def test_a_model_trains_validates_and_predicts_under_amp_as_under_autocast(kind, caplog):
    model, loader = make_program(kind)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(run_with_autocast(plain, x), y).backward()
        optimizer.step()
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 1, "verbose": False}
    history = nnlo.fit(model, loader, loader, amp="bf16", comm=VirtualWorld(3), **options)
    assert not is_whole(caplog)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=5e-4, rtol=0)
    output = torch.cat([run_with_autocast(model, x) for x, _ in loader]).detach()
    expected = pytest.approx(F.cross_entropy(output, Y).item(), rel=1e-6)
    assert history["epochs"][-1]["val_loss"] == expected
    assert nnlo.evaluate(model, loader, amp="bf16")["loss"] == expected
    torch.testing.assert_close(nnlo.predict(model, loader, amp="bf16"), output)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("lazy", {}),
        ("features", {"class_weights": "balanced"}),
        ("features", {"micro_batch": 3}),
        ("kernel", {"loss": lambda output, y: F.cross_entropy(output, y).sqrt()}),
    ],
)
def test_the_other_probes_run_under_amp_too(kind, options, caplog):
    model, loader = make_program(kind)
    history = nnlo.fit(model, loader, loader, amp="bf16", lr=0.02, epochs=3, comm=VirtualWorld(3), **options)
    assert history["epochs"][-1]["val_loss"] < 0.9 * history["epochs"][0]["val_loss"]
    assert not is_whole(caplog)


def test_features_of_16_bits_do_not_hide_a_small_term_that_relates_samples(caplog):
    def step(model, batch):
        output = model(batch[0])
        return F.cross_entropy(output, batch[1]) + 0.03 * output.softmax(1).mean(0).square().sum()

    nnlo.fit(*make_program("features"), step=step, amp="bf16", epochs=1, comm=VirtualWorld(3), verbose=False)
    assert is_whole(caplog)


@pytest.mark.parametrize("call", [nnlo.evaluate, nnlo.predict])
def test_amp_is_refused_where_it_would_have_no_effect(call):
    with pytest.raises(OptionsError, match="no effect on a model of float64"):
        call(nn.Linear(8, 3).double(), (X, Y), amp="bf16")


SETTINGS = """
import torch
from nnlo.manager.setup.division.precision import without_tf32

def read():
    found = []
    for name in NAMES:
        try:
            found.append(eval(name))
        except (RuntimeError, AttributeError):
            found.append(None)
    return found

b = torch.backends
NAMES = ["b.cuda.matmul.fp32_precision", "b.cudnn.conv.fp32_precision", "b.cudnn.rnn.fp32_precision"]
NAMES += ["b.mkldnn.matmul.fp32_precision", "b.cuda.matmul.allow_tf32", "b.cudnn.allow_tf32"]
NAMES += ["torch.get_float32_matmul_precision()"]
for setting in [
    "pass",
    "torch.set_float32_matmul_precision('medium')",
    "torch.set_float32_matmul_precision('highest'); b.cuda.matmul.allow_tf32 = True",
    "b.cuda.matmul.allow_tf32 = b.cudnn.allow_tf32 = False",
    *["b.cuda.matmul.fp32_precision = b.cudnn.conv.fp32_precision = 'tf32'"] * hasattr(b, "fp32_precision"),
]:
    exec(setting)
    before = read()
    with without_tf32():
        assert not {"tf32", "bf16", "high", "medium", True} & set(read()), (setting, read())
        assert not any(now is None and then is not None for now, then in zip(read(), before)), (setting, read())
    assert read() == before, (setting, before, read())
"""


@pytest.mark.slow
def test_tf32_is_off_in_a_trial_and_afterwards_as_the_script_has_set_it():
    result = subprocess.run([sys.executable, "-c", SETTINGS], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
