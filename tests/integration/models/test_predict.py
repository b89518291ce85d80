"""Predictions are the model's outputs in eval mode, in the order of the rows, however many ranks compute them."""

from __future__ import annotations

import random
from collections import namedtuple
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset

import nnlo
from nnlo.cli.predict import write_predictions
from nnlo.cli.training import command
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from tests.support.driving import write_h5

X = torch.randn(103, 5, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
MODEL_FILE = """
import torch

class Difference(torch.nn.Linear):
    def forward(self, right, left):
        return super().forward(right - left)

def get_model(kind="linear"):
    return {"linear": torch.nn.Linear, "difference": Difference}[kind](5, 2)
"""


class Stream(IterableDataset):
    def __iter__(self):
        return iter(X)


class Generated(nnlo.Data):
    def generate_data(self):
        return zip(X.split(self.batch_size), Y.split(self.batch_size), strict=True)


class TwoHeads(nn.Linear):
    def forward(self, x, labels=None):
        return {"loss": x.sum(), "logits": super().forward(x), "features": (x, None)}


DATA = {
    "tensor": X,
    "array": X.double().numpy(),
    "pair": (X, Y),
    "no labels": TensorDataset(X),
    "shuffled": DataLoader(TensorDataset(X, Y), 7, shuffle=True, drop_last=True),
    "dicts": [{"input": x, "label": y} for x, y in zip(X, Y, strict=True)],
    "stream": Stream(),
    "named tuples": list(map(namedtuple("Sample", "image label"), X, Y)),
    "nested lists": X.tolist(),
    "listed rows": DataLoader(TensorDataset(X.flip(0)), 7, sampler=range(102, -1, -1)),
    "generator": Generated(9),
}


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("kind", DATA)
def test_rows_are_in_order(kind, ranks):
    model = nn.Sequential(nn.Linear(5, 2), nn.Dropout())
    predictions = nnlo.predict(model, DATA[kind], batch=4, comm=VirtualWorld(ranks) if ranks > 1 else None)
    torch.testing.assert_close(predictions, model[0](X))
    assert model.training


def test_several_outputs_are_named():
    model = TwoHeads(5, 2)
    torch.testing.assert_close(nnlo.predict(model, X, batch=10), {"logits": model(X)["logits"], "features/0": X})


def test_a_sampler_is_refused():
    with pytest.raises(DataError, match="has no order of rows"):
        nnlo.predict(nn.Linear(5, 2), DataLoader(X, sampler=SubsetRandomSampler([1, 2])))


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(MODEL_FILE)
    model = nn.Linear(5, 2)
    torch.save(model.state_dict(), "w.pt")
    return model


def write(*flags):
    options = command().parse(["--model", "net.py", "--weights", "w.pt", "--batch", "3", "--output", "out", *flags])
    return write_predictions(command(), options, VirtualWorld(3))


def read(path):
    with h5py.File(path) as file:
        return torch.from_numpy(file["predictions"][:])


def test_each_file_gets_a_file_of_predictions(model):
    Path("more").mkdir()
    parts = {"a.h5": X[:90], "empty.h5": X[:0], "more/a.h5": X[90:]}
    for name, x in parts.items():
        write_h5(name, features=x.numpy())
    paths = write("--predict", *parts)
    assert list(map(str, paths)) == ["out/a_predictions.h5", "out/empty_predictions.h5", "out/more/a_predictions.h5"]
    assert len(read(paths[1])) == 0
    torch.testing.assert_close(torch.cat([read(paths[0]), read(paths[2])]), model(X))
    with pytest.raises(OptionsError, match="give --overwrite"):
        write("--predict", "a.h5")


def test_the_driver_predicts_in_micro_batches(model):
    write_h5("a.h5", features=X.numpy())
    sizes = set()
    with nn.modules.module.register_module_forward_pre_hook(lambda _, inputs: sizes.add(len(inputs[0]))):
        paths = write("--predict", "a.h5", "--micro-batch", "2")
    assert max(sizes) == 2
    torch.testing.assert_close(read(paths[0]), model(X))


def test_the_members_of_a_group_go_to_forward_by_name(model):
    write_h5("a.h5", **{"features/left": X.numpy(), "features/right": 3 * X.numpy()})
    [path] = write("--predict", "a.h5", "--model-params", "kind=difference")
    torch.testing.assert_close(read(path), model(2 * X))


def test_a_file_that_appears_meanwhile_is_replaced_only_with_overwrite(model):
    write_h5("a.h5", features=X.numpy())
    path = Path("out/a_predictions.h5")

    def write_other_file(module, inputs):
        path.write_text("other")

    with nn.modules.module.register_module_forward_pre_hook(write_other_file):
        with pytest.raises(OptionsError, match="give --overwrite"):
            write("--predict", "a.h5")
        assert list(Path("out").iterdir()) == [path] and path.read_text() == "other"
        write("--predict", "a.h5", "--overwrite")
    torch.testing.assert_close(read(path), model(X))


def test_features_that_do_not_fit_leave_no_file(model):
    write_h5("a.h5", features=X[:, :4].numpy())
    with pytest.raises(OptionsError, match=r"predicting for a\.h5: .*shapes"):
        write("--predict", "a.h5")
    assert not list(Path().glob("out/*"))


@pytest.mark.parametrize("data", [(X, 2 * X), (X, 2 * X.numpy(), Y), ((X, 2 * X), Y), ((X, 2 * X), None)])
def test_a_tuple_has_labels_only_where_training_finds_them(data):
    model = nn.Bilinear(5, 5, 2)
    torch.testing.assert_close(nnlo.predict(model, data, batch=10), model(X, 2 * X))


def test_a_dict_of_arrays_gives_keywords():
    model = nn.Bilinear(5, 5, 2)
    data = {"input2": X.double().numpy(), "input1": 2 * X, "labels": Y.tolist()}
    torch.testing.assert_close(nnlo.predict(model, data, batch=10), model(2 * X, X))
    with pytest.raises(DataError, match="have the lengths"):
        nnlo.predict(model, {"input1": X, "input2": X[1:]})


def test_the_columns_of_a_data_frame_are_stacked():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame(X.numpy(), columns=list("abcde"), index=range(103, 0, -1))
    model = nn.Linear(5, 2)
    torch.testing.assert_close(nnlo.predict(model, frame), model(X))
    frame["name"] = "text"
    torch.testing.assert_close(nnlo.predict(model, frame, feature_columns=list("edcba")), model(X.flip(1)))
    with pytest.raises(DataError, match="name the feature_columns"):
        nnlo.predict(model, frame)


@pytest.mark.parametrize(("batch", "ranks"), [(2, 1), (5, 3)])
def test_an_output_with_its_samples_on_another_axis_is_left_out(batch, ranks, caplog):
    """The state has the shape (2 layers, samples, 4), so a batch of 2 samples looks right."""
    model = nn.GRU(1, 4, num_layers=2, batch_first=True)
    x = X[:12, :, None]
    result = nnlo.predict(model, TensorDataset(x), batch=batch, comm=VirtualWorld(ranks) if ranks > 1 else None)
    torch.testing.assert_close(result, {"0": model(x)[0]})
    assert "along axis 0: predictions/1" in caplog.text


def test_a_model_without_a_row_for_each_sample_is_refused():
    with pytest.raises(OptionsError, match=r"shapes for 10 samples: \(50,\)"):
        nnlo.predict(nn.Flatten(0), X, batch=10)


def test_results_name_their_origin_and_are_no_inputs(model):
    Path("out").mkdir()
    write_h5("out/a.h5", features=X.numpy())
    assert write("--predict", "out") == write("--predict", "out", "--overwrite") == [Path("out/a_predictions.h5")]
    with h5py.File("out/a_predictions.h5") as file:
        assert dict(file.attrs) == {
            "model": "net",
            "model_params": "kind='<default 095ebc51>'",
            "weights": str(Path("w.pt").absolute()),
            "input": str(Path("out/a.h5").absolute()),
            "features": "features",
        }
    write_h5("out/a_predictions.h5", features=X.numpy())
    with pytest.raises(OptionsError, match="is an input"):
        write("--predict", "out", "--overwrite")


class Returning(nn.Identity):
    def __init__(self, function):
        super().__init__()
        self.forward = function


@pytest.mark.parametrize("width", [1, 3])
def test_a_squeezed_batch_of_one_sample_keeps_its_row(width):
    model = Returning(lambda x: {"loss": x.sum(), "y": x[:, :width].squeeze()})
    for batch in (1, 2):
        outputs = nnlo.predict(model, X[:5], batch=batch, comm=VirtualWorld(3))
        torch.testing.assert_close(outputs, {"y": X[:5, :width].squeeze()})


def test_the_last_array_is_the_labels_unless_the_call_says_otherwise(caplog):
    model = Returning(lambda x, mask=None: x if mask is None else x * mask)
    torch.testing.assert_close(nnlo.predict(model, ((X, X > 0), None)), X.relu())
    torch.testing.assert_close(nnlo.predict(model, (X, X > 0), step=lambda model, batch: model(*batch)), X.relu())
    torch.testing.assert_close(nnlo.predict(model, (X, X > 0)), X)
    assert not caplog.text


def test_a_key_that_may_be_meant_for_a_parameter_is_not_dropped():
    with pytest.raises(OptionsError, match=r"have x, valid, and forward\(\) takes x, mask"):
        nnlo.predict(Returning(lambda x, mask=None: x), {"x": X, "valid": X > 0})


def test_the_error_of_a_model_that_takes_a_dict_is_its_own():
    with pytest.raises(OptionsError, match="KeyError: 'picture'"):
        nnlo.predict(Returning(lambda batch: batch["picture"]), {"image": X})


@pytest.mark.parametrize("form", [list, tuple, np.array])
def test_ids_are_kept_and_other_lists_are_not(form, caplog):
    def step(model, batch):
        return {"x": model(batch[0]), "ids": form(batch[1]), "classes": ["cat", "dog"]}

    ids = [f"crystal {row}" for row in range(5)]
    outputs = nnlo.predict(Returning(lambda x: x), list(zip(X[:5], ids, strict=True)), step=step, batch=2)
    assert outputs.pop("ids") == ids
    torch.testing.assert_close(outputs, {"x": X[:5]})
    assert "predictions/classes" in caplog.text


def test_samples_that_do_not_fit_forward_get_the_step_to_write():
    with pytest.raises(OptionsError, match=r"step=lambda model, batch: model\(\*batch\[0\]\)"):
        nnlo.predict(Returning(lambda a, b, c, d: a), [((x, x, x, x), 0, "id") for x in X])


def test_an_iterable_is_refused_with_a_way_that_works():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            yield from X.split(2)

    model = Returning(lambda x: x)
    with pytest.raises(DataError, match=r"new generator, and give DataLoader\(Stream\(\), batch_size=None\)"):
        nnlo.predict(model, iter(Stream()))
    torch.testing.assert_close(nnlo.predict(model, DataLoader(Stream(), batch_size=None)), X)


def test_no_part_of_an_output_is_dropped_in_silence(caplog):
    outputs = nnlo.predict(Returning(lambda x: {"array": x.numpy(), "classes": {"cat", "dog"}, "none": None}), X)
    torch.testing.assert_close(outputs, {"array": X})
    assert "predictions/classes (a set, not a tensor)" in caplog.text
    assert "none" not in caplog.text
    with pytest.raises(OptionsError, match="two tensors at predictions/a/b"):
        nnlo.predict(Returning(lambda x: {"a": {"b": x}, "a/b": -x}), X)


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_step_may_return_outputs_of_different_sizes(ranks):
    def step(model, batch):
        return [row[: size + 1] for row, size in zip(model(batch[0]), batch[1], strict=True)]

    model = nn.Linear(5, 5)
    rows = nnlo.predict(model, (X, Y), step=step, batch=2, comm=VirtualWorld(ranks))
    torch.testing.assert_close(rows, step(model, (X, Y)))


def test_an_output_without_tensors_is_named():
    with pytest.raises(OptionsError, match=r"a Normal, not a tensor.*step="):
        nnlo.predict(nn.Linear(5, 1), X, step=lambda model, x: torch.distributions.Normal(model(x), 1))


@pytest.mark.parametrize("samples", [2, 5])
def test_a_time_first_output_is_refused_for_as_many_samples_as_times(samples):
    with pytest.raises(OptionsError, match="no tensor with a row for each sample"):
        nnlo.predict(Returning(lambda x: torch.stack([x] * samples)), X[:samples])


@pytest.mark.parametrize("call", [nnlo.fit, nnlo.predict])
def test_an_error_says_that_a_third_item_counts_as_the_labels(call):
    with pytest.raises(OptionsError, match=r"last of the 3 items .* its labels") as caught:
        call(nn.Linear(5, 5), TensorDataset(X, Y, torch.arange(len(X))))
    assert "model(*batch)" not in str(caught.value)


def add_noise(model, x):
    return x + torch.rand_like(x) + np.random.rand() + random.random()


def seed_script():
    torch.manual_seed(0)
    np.random.seed(0)
    random.seed(0)


def test_one_process_draws_the_noise_of_plain_calls():
    seed_script()
    expected = [add_noise(None, X[:9]) for _ in range(3)]
    seed_script()
    torch.testing.assert_close([nnlo.predict(nn.Identity(), X[:9], step=add_noise) for _ in range(3)], expected)


@pytest.mark.parametrize("draw", [np.random.rand, random.random])
def test_each_rank_and_call_has_other_noise(draw):
    options = {"step": lambda model, x: [draw() for _ in x], "batch": 1}
    calls = [nnlo.predict(nn.Identity(), X[:4], comm=VirtualWorld(3), **options) for _ in range(2)]
    assert len(np.unique(calls)) == 8


def test_a_model_without_noise_leaves_the_scripts_random_numbers():
    before = torch.get_rng_state()
    nnlo.predict(nn.Dropout(), DataLoader(X, 10), comm=VirtualWorld(3))
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(("steps", "factor"), [("validation_step", 1), ("training_step = predict_step", 2)])
def test_only_the_predict_step_of_a_file_is_run(model, steps, factor):
    Path("net.py").write_text(f"{MODEL_FILE}\n{steps} = lambda model, x: model(2 * x)")
    write_h5("a.h5", features=X.numpy())
    [path] = write("--predict", "a.h5")
    torch.testing.assert_close(read(path), model(factor * X))


GENERATOR = """
import nnlo

class Scaling(nnlo.H5Data):
    def generate_data(self):
        for file in self.file_names:
            x, y = self.load_data(file)
            yield 2 * x, y

get_datasets = lambda: (Scaling(3), None)
"""


@pytest.mark.parametrize("code", ["training_step = lambda model, x: model(2 * x)", GENERATOR], ids=["step", "data"])
def test_code_that_prepares_the_batches_of_the_training_needs_a_predict_step(model, code):
    Path("net.py").write_text(f"{MODEL_FILE}\n{code}")
    write_h5("a.h5", features=X.numpy(), labels=Y.numpy())
    with pytest.raises(OptionsError, match="add a predict_step"):
        write("--predict", "a.h5")
    Path("net.py").write_text(f"{MODEL_FILE}\n{code}\npredict_step = lambda model, x: model(2 * x)")
    [path] = write("--predict", "a.h5")
    torch.testing.assert_close(read(path), model(2 * X))


@pytest.mark.parametrize(
    ("inputs", "is_plain"),
    [("x", True), ("input=x.float()", True), ("2 * x", False), ("x.mul_(2)", False), ("x.clamp(-9, 9)", False)],
)
@pytest.mark.parametrize("ranks", [None, 3])
def test_a_step_that_passes_the_features_on_needs_no_predict_step(model, inputs, is_plain, ranks):
    code = f"def training_step(model, batch):\n    x, y = batch\n    return (model({inputs})[:, 0] - y).square().mean()"
    Path("net.py").write_text(f"{MODEL_FILE}\n{code}")
    exec(code, names := {})
    nnlo.fit(model, (X, Y), step=names["training_step"], epochs=1, output="run", comm=ranks and VirtualWorld(ranks))
    write_h5("a.h5", features=X.numpy())
    flags = ("--predict", "a.h5", "--weights", str(next(Path("run").glob("*weights.safetensors"))))
    if is_plain:
        torch.testing.assert_close(read(*write(*flags)), model(X))
    else:
        with pytest.raises(OptionsError, match="add a predict_step"):
            write(*flags)


def test_a_prediction_without_weights_is_refused(model):
    write_h5("a.h5", features=X.numpy())
    with pytest.raises(OptionsError, match="--predict needs trained weights"):
        write_predictions(command(), command().parse(["--model", "net.py", "--predict", "a.h5"]), None)


def test_the_function_for_the_features_applies_under_another_name(model):
    Path("net.py").write_text(f"{MODEL_FILE}\nget_features = lambda: ('features', lambda x: 2 * x)")
    write_h5("a.h5", new=X.numpy())
    [path] = write("--predict", "a.h5", "--features-name", "new")
    torch.testing.assert_close(read(path), model(2 * X))
