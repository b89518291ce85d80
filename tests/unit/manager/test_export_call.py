"""An export takes what the step gives the model, and computes what the model does in eval mode, for any batch size."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import TrainingDriver
from nnlo.errors import OptionsError
from tests.support.driving import write_h5
from tests.support.torchscript import EXPORT_FORMAT, load_exported, needs_torchscript


def draw(samples):
    """Features, targets and weights."""
    generator = torch.Generator().manual_seed(samples)
    return [torch.rand(samples, width, generator=generator) for width in (6, 3, 1)]


DATA = TensorDataset(*draw(16))
MIXING = torch.rand(6, 6, generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    def __init__(self, width=6):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(width, 5), nn.Dropout(0.5), nn.Linear(5, 3))

    def forward(self, x):
        return self.net(x)


class Options(Net):
    def forward(self, x, shift=None, mask=None, *, scale=1.0, offset=None):
        output = self.net(x) * scale
        output = output if shift is None else output + shift
        return (output if mask is None else output * mask) + (0 if offset is None else offset)


class Starred(Net):
    def forward(self, *inputs):
        return self.net(inputs[0]) * inputs[1]


class Keyed(Net):
    def forward(self, batch):
        return self.net(batch["x"]) * batch["w"] * batch.get("scale", 1)


@dataclass
class Pair:
    x: Tensor
    w: Tensor


class Paired(Net):
    def forward(self, pair):
        return self.net(pair.x) * pair.w


class Mixed(Net):
    def forward(self, mixing, x):
        return self.net(x @ mixing)


class TimeFirst(Net):
    def forward(self, x):
        return self.net(x).mean(0)


class Flattening(Net):
    def forward(self, x):
        return self.net(x.flatten(1))


class Conditioned(Net):
    def forward(self, x, y=None):
        return self.net(x) if y is None else self.net(x) + y


class WithLoss(Net):
    def forward(self, x, labels=None, mask=None):
        output = self.net(x) * mask
        return output if labels is None else (output, (output - labels).square().mean())


#: A model; its output for features, targets and weights, as a step computes it; and the inputs of its export.
CALLS = {
    "weights": (Net, lambda m, x, y, w: m(x), lambda x, y, w: [x]),
    "not the first array": (lambda: Net(3), lambda m, x, y, w: m(y), lambda x, y, w: [y]),
    "changed": (lambda: Net(7), lambda m, x, y, w: m(torch.cat([x, w], 1)), lambda x, y, w: [torch.cat([x, w], 1)]),
    "keywords": (Options, lambda m, x, y, w: m(shift=w, x=x), lambda x, y, w: [x, w]),
    "a gap and a constant": (Options, lambda m, x, y, w: m(x, offset=y, mask=w, scale=3), lambda x, y, w: [x, w, y]),
    "None": (Options, lambda m, x, y, w: m(x, None, w), lambda x, y, w: [x, w]),
    "a scalar": (Options, lambda m, x, y, w: m(x, w.mean()), lambda x, y, w: [x, w.mean()]),
    "varargs": (Starred, lambda m, x, y, w: m(x, w), lambda x, y, w: [x, w]),
    "a dict": (Keyed, lambda m, x, y, w: m({"x": x, "w": w}), lambda x, y, w: [{"x": x, "w": w}]),
    "a mixed dict": (Keyed, lambda m, x, y, w: m({"x": x, "scale": 2, "w": w}), lambda x, y, w: [{"x": x, "w": w}]),
    "a dataclass": (Paired, lambda m, x, y, w: m(Pair(x, w)), lambda x, y, w: [(x, w)]),
    "shared by the samples": (Mixed, lambda m, x, y, w: m(MIXING, x), lambda x, y, w: [MIXING, x]),
    "time first": (lambda: TimeFirst(1), lambda m, x, y, w: m(x.T[..., None]), lambda x, y, w: [x.T[..., None]]),
    "forward itself": (Flattening, lambda m, x, y, w: m.forward(x), lambda x, y, w: [x]),
    "a layer": (lambda: Net(4), lambda m, x, y, w: m.net(x[:, :4]), lambda x, y, w: [x[:, :4]]),
    "a condition": (Conditioned, lambda m, x, y, w: m(x, y), lambda x, y, w: [x, y]),
    "labels for a loss": (WithLoss, lambda m, x, y, w: m(x, y, w)[0], lambda x, y, w: [x, w]),
}


def as_step(call):
    return lambda model, batch: (batch[2] * (call(model, *batch) - batch[1]) ** 2).mean()


def fit(model, folder, step, data=DATA, export=EXPORT_FORMAT, **options):
    options = {"epochs": 1, "batch": 8, "verbose": False} | options
    history = nnlo.fit(model, data, step=step, output=folder, export=export, **options)
    model.eval()
    return history


def load(folder):
    [path] = Path(folder).glob("*_model.*")
    if path.suffix != ".onnx":
        return torch.export.load(path).module() if path.suffix == ".pt2" else load_exported(path)
    session = pytest.importorskip("onnxruntime").InferenceSession(str(path))

    def run(*inputs):
        tensors = torch.utils._pytree.tree_leaves(inputs)
        fed = {one.name: tensor.numpy() for one, tensor in zip(session.get_inputs(), tensors, strict=True)}
        return torch.from_numpy(session.run(None, fed)[0])

    return run


def assert_exported(folder, model, call, inputs):
    exported = load(folder)
    for samples in (1, 2, 7):
        batch = draw(samples)
        torch.testing.assert_close(exported(*inputs(*batch)), call(model, *batch))


@pytest.fixture(autouse=True)
def no_plots(monkeypatch):
    monkeypatch.setattr("nnlo.reporting.files.draw_curves", lambda history, path: False)  # slower than the training


#: ONNX translates the result of torch.export and takes seconds, so it gets one call of each form.
ONNX_CALLS = ("weights", "a gap and a constant", "a scalar", "a dict", "time first")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("name", "export"),
    [
        *(pytest.param(name, "torchscript", marks=needs_torchscript) for name in CALLS),
        *(pytest.param(name, "torch-export", marks=pytest.mark.slow) for name in CALLS),
        *(pytest.param(name, "onnx", marks=pytest.mark.slow) for name in ONNX_CALLS),
    ],
)
def test_an_export_takes_what_the_step_passes(name, export, tmp_path):
    if export == "onnx":
        pytest.importorskip("onnxscript")
    make, call, inputs = CALLS[name]
    model = make()
    history = fit(model, tmp_path, as_step(call), export=export)
    assert not [warning for warning in history.get("warnings", ()) if "export" in warning]
    assert_exported(tmp_path, model, call, inputs)


@pytest.mark.parametrize("options", [{"micro_batch": 1}, {"batch": 1}, {"amp": "bf16"}, {"comm": 3}], ids=str)
def test_the_way_of_training_does_not_matter(options, tmp_path):
    make, call, inputs = CALLS["time first"]
    model = make()
    fit(model, tmp_path, as_step(call), **({"comm": VirtualWorld(3)} if "comm" in options else options))
    assert_exported(tmp_path, model, call, inputs)


@pytest.mark.parametrize("ranks", [1, 3])
def test_the_default_step_may_take_the_tensor_out_of_a_dict(ranks, tmp_path):
    model = Net()
    samples = [{"image": x, "labels": y} for x, y, _ in DATA]
    fit(model, tmp_path, None, DataLoader(samples, 8), loss="mse", comm=VirtualWorld(ranks) if ranks > 1 else None)
    assert_exported(tmp_path, model, *CALLS["weights"][1:])


def test_a_tensor_that_is_passed_twice_gives_two_inputs(tmp_path):
    model = Options(3)
    fit(model, tmp_path, as_step(lambda m, x, y, w: m(y, y)), export="torch-export")
    assert_exported(tmp_path, model, lambda m, x, y, w: m(y, x[:, :3]), lambda x, y, w: [y, x[:, :3]])


def test_inputs_may_have_several_rows_for_a_sample(tmp_path):
    class Pooling(Net):
        def forward(self, rows, w):
            return self.net(rows).view(w.size(0), 2, 3).mean(1) * w

    model = Pooling(3)
    fit(model, tmp_path, as_step(lambda m, x, y, w: m(x.view(-1, 3), w)), export="torch-export")
    x, _, w = draw(7)
    torch.testing.assert_close(load(tmp_path)(x.view(-1, 3), w), model(x.view(-1, 3), w))


def test_a_step_with_optimizers_is_observed(tmp_path):
    make, call, inputs = CALLS["changed"]

    def step(model, batch, optimizer):
        loss = as_step(call)(model, batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        return loss

    model = make()
    fit(model, tmp_path, step, optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1))
    assert_exported(tmp_path, model, call, inputs)


@pytest.mark.slow
@pytest.mark.parametrize("export", [EXPORT_FORMAT, "torch-export"])
@pytest.mark.parametrize("way", ["__call__", "forward", "net"])
def test_a_lightning_module_is_exported(way, export, tmp_path):
    lightning = pytest.importorskip("pytorch_lightning")

    class Lit(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(4)

        def forward(self, x):
            return self.net(x)

        def on_after_batch_transfer(self, batch, index):
            return [batch[0][:, :4], *batch[1:]]

        def training_step(self, batch, index):
            x, y, w = batch
            return (w * (getattr(self, way)(x) - y) ** 2).mean()

    model = Lit()
    fit(model, tmp_path, lambda model, batch: model.training_step(batch, 0), export=export, optimizer="sgd")
    assert_exported(tmp_path, model, lambda m, x, y, w: m(x[:, :4]), lambda x, y, w: [x[:, :4]])


def test_observing_does_not_change_the_training(tmp_path):
    def train(export):
        generator = torch.Generator().manual_seed(0)
        steps = 0

        def call(model, x, y, w):
            nonlocal steps
            steps += 1
            return model(x + torch.rand(x.shape, generator=generator) + torch.rand(x.shape) * steps)

        torch.manual_seed(0)
        model = Net()
        fit(model, tmp_path / str(bool(export)), as_step(call), export=export)
        return model.state_dict()

    torch.testing.assert_close(train(EXPORT_FORMAT), train(None), rtol=0, atol=0)


@pytest.mark.slow
def test_the_compiler_still_works_afterwards(tmp_path):
    graphs = []
    compiled = torch.compile(lambda x: x + 1, backend=lambda graph, inputs: graphs.append(graph) or graph)
    fit(Net(), tmp_path, as_step(CALLS["weights"][1]))
    compiled(torch.ones(2))
    assert len(graphs) == 1


def test_the_log_names_changed_inputs_and_constants(tmp_path, caplog):
    caplog.set_level("INFO", "nnlo")
    fit(Options(), tmp_path, as_step(lambda m, x, y, w: m(2 * x, mask=w, scale=0.5)), export="torch-export")
    takes = "takes x of shape (batch, 6) and type float32, mask of shape (batch, 1) and type float32"
    assert f"{takes}, after the step's changes to them, and has fixed scale=0.5\n" in caplog.text


def test_a_number_that_follows_the_batch_is_refused(tmp_path):
    with pytest.raises(OptionsError, match=r"a value for 'scale' that changes with the batch.* export_inputs"):
        fit(Options(), tmp_path, as_step(lambda m, x, y, w: m(x, scale=len(x))))
    assert os.listdir(tmp_path) == []


X, _, W = draw(3)


@pytest.mark.parametrize("given", [(X, None, W), {"mask": W, "x": X}, lambda model: {"x": X[:1], "mask": W[:1]}])
def test_export_inputs_replace_those_of_the_step(given, tmp_path):
    model = Options()
    fit(model, tmp_path, as_step(lambda m, x, y, w: m(x)), export_inputs=given)
    assert_exported(tmp_path, model, lambda m, x, y, w: m(x, mask=w), lambda x, y, w: [x, w])


class Sampler(Net):
    """Its step runs other layers than `forward` does."""

    def __init__(self):
        super().__init__()
        self.decoder = nn.Linear(2, 3)

    def forward(self, noise):
        return self.decoder(noise)


@pytest.mark.parametrize("data", [DATA, [dict(zip("abc", draw(8), strict=True))]], ids=["tuples", "dicts"])
def test_a_refusal_names_export_inputs_which_then_help(data, tmp_path):
    def step(model, batch):
        return model.net(batch["a" if isinstance(batch, dict) else 0]).square().mean()

    model = Sampler()
    with pytest.raises(OptionsError, match=r"give the arguments of forward\(\) as export_inputs") as refusal:
        fit(model, tmp_path, step, data, batch=None)
    assert "\n" not in str(refusal.value)
    fit(model, tmp_path, step, data, batch=None, export_inputs=torch.zeros(1, 2))
    assert_exported(tmp_path, model, lambda m, x, y, w: m(x[:, :2]), lambda x, y, w: [x[:, :2]])


@pytest.mark.parametrize("given", [3, (), X.numpy(), X[:0], {0: X}], ids=["number", "empty", "numpy", "no rows", "key"])
def test_wrong_export_inputs_get_one_line(given, tmp_path):
    with pytest.raises(OptionsError, match=r"^fit\(\): export_inputs must be the arguments of forward\(\): a tensor"):
        fit(Net(), tmp_path, as_step(CALLS["weights"][1]), export_inputs=given)


def test_export_inputs_are_refused_where_nothing_is_exported():
    with pytest.raises(OptionsError, match="export_inputs has no effect without `export`"):
        nnlo.fit(Net(), DATA, export_inputs=X)
    with pytest.raises(OptionsError, match="export_inputs is for one training"):
        nnlo.search(Net, {"width": [6]}, DATA, DATA, export_inputs=X)


@pytest.mark.slow
def test_an_operator_that_only_onnx_lacks_leads_to_torch_export(tmp_path):
    pytest.importorskip("onnxscript")

    class Bessel(Net):
        def forward(self, x):
            return self.net(torch.special.bessel_j0(x))

    model, (_, call, inputs) = Bessel(), CALLS["weights"]
    with pytest.raises(OptionsError, match=r"bessel_j0.*use torch-export in place of onnx$") as refusal:
        fit(model, tmp_path, as_step(call), export="onnx")
    assert "\n" not in str(refusal.value)
    fit(model, tmp_path, as_step(call), export="torch-export")
    assert_exported(tmp_path, model, call, inputs)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("step", [None, lambda model, batch: model(**batch).loss], ids=["default", "own"])
def test_a_transformer_is_exported_without_its_labels(step, tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=9, **sizes))
    ids = torch.arange(40).view(8, 5) % 9
    mask = (ids > 0).long()
    samples = [
        {"labels": row[0] % 2, "attention_mask": on, "input_ids": row} for row, on in zip(ids, mask, strict=True)
    ]
    fit(model, tmp_path, step, DataLoader(samples, 8), export="torch-export")
    torch.testing.assert_close(load(tmp_path)(ids[:3], mask[:3]).logits, model(ids[:3], mask[:3]).logits)


SPECTRA = """
import torch

def get_model():
    return torch.nn.Linear(6, 6)

def training_step(model, batch):
    flux, weights = batch
    return (weights * (model(flux) - flux) ** 2).mean()
"""


@pytest.mark.slow
def test_the_command_line_exports_after_a_training_and_an_evaluation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("spectra.py").write_text(SPECTRA)
    flux, _, weights = draw(16)
    write_h5("data.h5", flux=flux.numpy(), weights=weights.numpy())
    flags = f"--model spectra.py --features-name flux,weights --trial-name t --export {EXPORT_FORMAT}"
    TrainingDriver.train(f"{flags} --train-data data.h5 --epochs 1 --output a".split())
    with pytest.raises(SystemExit, match="0"):
        TrainingDriver.main(f"{flags} --val-data data.h5 --evaluate a/spectra_t_weights.pt --output b".split())
    model = nn.Linear(6, 6)
    model.load_state_dict(torch.load("a/spectra_t_weights.pt"))
    for folder in "ab":
        assert_exported(folder, model, *CALLS["weights"][1:])
