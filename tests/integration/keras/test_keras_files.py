"""Models and weights in the files of Keras 1, 2 and 3."""

import errno
import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo.drivers import TrainingDriver
from nnlo.errors import DataError, OptionsError, StorageError
from nnlo.keras.files import load_keras_weights, read_model
from nnlo.keras.module import KerasModule
from tests.support.driving import prepare_folder

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

PUBLIC = Path(os.environ.get("NNLO_TEST_KERAS", Path(__file__).parents[4] / "shared" / "data" / "keras"))


def layer(kind, name, *calls, **config):
    return {"class_name": kind, "name": name, "config": {"name": name, **config}, "inbound_nodes": list(calls)}


def graph(name, entries, inputs, outputs, *calls):
    return layer("Model", name, *calls, layers=entries, input_layers=inputs, output_layers=outputs)


def sequential(*entries):
    return {"class_name": "Sequential", "config": list(entries)}


def build(document, **keywords):
    Path("m.json").write_text(json.dumps(document, indent=2))
    return nnlo.ModelFromJson(None, "m.json", **keywords).build_model().eval()


def test_layers_of_keras_1():
    penalty = {"name": "WeightRegularizer", "l1": 0.0, "l2": 0.5}
    model = build(
        sequential(
            layer(
                "Convolution2D", "c", batch_input_shape=[None, 1, 8, 8], input_dtype="float32", nb_filter=2, nb_row=3,
                nb_col=2, border_mode="valid", subsample=[1, 2], dim_ordering="th", init="uniform", bias=True,
                W_regularizer=penalty, W_constraint={"name": "MaxNorm", "m": 2, "axis": 0}, b_constraint=None,
            ),
            layer("BatchNormalization", "n", mode=0, axis=1, momentum=0.9, epsilon=1e-5, gamma_regularizer=None),
            layer("MaxPooling2D", "p", pool_size=[2, 2], strides=[2, 2], border_mode="valid", dim_ordering="th"),
            layer("PReLU", "r", init="zero"),
            layer("Reshape", "s", target_shape=[4, 3]),
            layer("Convolution1D", "d", nb_filter=3, filter_length=2, subsample_length=1, input_dim=None),
            layer("MaxPooling1D", "q", pool_length=1, stride=1),
            layer("LSTM", "l", output_dim=4, inner_activation="hard_sigmoid", inner_init="orthogonal", dropout_W=0.1,
                  dropout_U=0.0, forget_bias_init="one", consume_less="cpu", input_dim=3, U_regularizer=None),
            layer("Dropout", "o", p=0.5),
            layer("Dense", "e", output_dim=3, input_dim=4, activation="softmax"),
        )
    )  # fmt: skip
    assert model(torch.ones(2, 1, 8, 8)).shape == (2, 3)
    convolution = model.layers[0]
    assert convolution.output.shape == (None, 2, 6, 4) and convolution.kernel_constraint.max_value == 2
    assert sum(model.losses).item() == pytest.approx(0.5 * np.square(convolution.get_weights()[0]).sum())


def test_a_merge_of_two_sequential_models():
    branches = [sequential(layer("Dense", name, output_dim=2, batch_input_shape=[None, 3])) for name in "ab"]
    model = build(
        sequential(layer("Merge", "m", mode="sum", layers=branches), layer("Activation", "r", activation="relu"))
    )
    first, _, second, _ = model.get_weights()
    x = torch.randn(2, 4, 3)
    np.testing.assert_allclose(
        model(*x).detach(), np.maximum(x[0].numpy() @ first + x[1].numpy() @ second, 0), atol=1e-6
    )


@pytest.mark.parametrize("first_node", [0, 1])
def test_nested_and_shared_layers_of_keras_2(first_node):
    inputs = [layer("InputLayer", name, batch_input_shape=[None, 3], dtype="float32", sparse=False) for name in "iab"]
    initializer = {"class_name": "GlorotUniform", "config": {"seed": None, "dtype": "float32"}}
    dense = layer("Dense", "block/dense", [["i", 0, 0, {}]], units=2, use_bias=False, kernel_initializer=initializer)
    inner = graph("inner", [inputs[0], dense], [["i", 0, 0]], [["block/dense", 0, 0]], [["a", 0, 0]], [["b", 0, 0]])
    difference = layer("Subtract", "s", [["inner", first_node, 0, {}], ["inner", first_node + 1, 0, {}]])
    leaky = layer("LeakyReLU", "l", [["s", 0, 0, {}]], alpha=0.1)
    model = build(graph("m", [*inputs[1:], inner, difference, leaky], [["a", 0, 0], ["b", 0, 0]], [["l", 0, 0]]))
    (kernel,) = model.parameters()
    a, b = torch.randn(2, 4, 3)
    torch.testing.assert_close(model(b=b, a=a), torch.nn.functional.leaky_relu((a - b) @ kernel, 0.1))


def test_an_old_gru_keeps_its_gates_also_when_it_is_saved():
    settings = {"units": 2, "recurrent_activation": "hard_sigmoid", "implementation": 1, "time_major": False}
    model = build(sequential(layer("GRU", "g", batch_input_shape=[None, 3, 4], **settings)))
    kernel, recurrent, bias = (parameter.detach() for parameter in model.parameters())
    x = 3 * torch.randn(5, 3, 4)
    state = torch.zeros(5, 2)
    for step in x.unbind(1):
        z, r = (0.2 * (step @ kernel + state @ recurrent + bias)[:, :4] + 0.5).clamp(0, 1).chunk(2, 1)
        state = z * state + (1 - z) * ((step @ kernel + bias)[:, 4:] + (r * state) @ recurrent[:, 4:]).tanh()
    torch.testing.assert_close(model(x), state)
    model.save("m.keras")
    torch.testing.assert_close(keras.saving.load_model("m.keras")(x), state)


def test_states_and_keywords_of_calls_in_keras_2():
    leaky = layer("LeakyReLU", "k", alpha=0.1)
    entries = [
        layer("InputLayer", "i", batch_input_shape=[None, 3, 4], dtype="float32", ragged=False),
        layer("LSTM", "e", [["i", 0, 0, {}]], units=2, return_state=True),
        layer("LSTM", "d", [["i", 0, 0, {}], ["e", 0, 1, {}], ["e", 0, 2, {}]], units=2, return_sequences=True),
        layer("MultiHeadAttention", "a", [["d", 0, 0, {"value": ["i", 0, 0]}]], num_heads=2, key_dim=2,
              attention_axes=[1], query_shape=[None, 3, 2], value_shape=[None, 3, 4], output_shape=None),
        layer("LayerNormalization", "n", [["a", 0, 0, {}]], axis=[2]),
        layer("Dense", "f", [["n", 0, 0, {}]], units=2, activation=leaky),
        layer("ReLU", "r", [["f", 0, 0, {}]], max_value={"type": "ndarray", "value": 6.0}),
    ]  # fmt: skip
    model = build(graph("m", entries, [["i", 0, 0]], [["r", 0, 0]]))
    x = torch.randn(2, 3, 4)
    e, d, a, n, f, r = map(model.get_layer, "edanfr")
    torch.testing.assert_close(model(x), r(f(n(a(d(x, initial_state=e(x)[1:]), x)))))
    assert (f.activation.negative_slope, r.max_value) == (0.1, 6.0)


def test_wrappers_of_keras_2_train():
    lstm = layer("LSTM", "l", units=2, return_sequences=True, recurrent_activation="hard_sigmoid", time_major=False)
    entries = [
        layer("Embedding", "e", input_dim=7, output_dim=3, input_length=4, batch_input_shape=[None, 4], dtype="int32",
              mask_zero=True),
        layer("SpatialDropout1D", "o", rate=0.1, noise_shape=None),
        layer("Bidirectional", "b", layer=lstm, merge_mode="concat"),
        layer("BatchNormalization", "n", axis=[2], renorm=False, renorm_momentum=0.99),
        layer("SeparableConv1D", "c", filters=2, kernel_size=[1], groups=1, kernel_initializer="glorot_uniform"),
        layer("TimeDistributed", "t", layer=layer("Dense", "d", units=3, activation="softmax")),
    ]  # fmt: skip
    model = build({"class_name": "Sequential", "config": {"name": "s", "layers": entries}, "keras_version": "2.4.0"})
    x = torch.randint(1, 7, (8, 4))
    history = nnlo.fit(model.keras_model, (x, torch.eye(3)[x % 3]), epochs=4, lr=0.05, verbose=False, output="out")
    assert history["epochs"][-1]["loss"] < history["epochs"][0]["loss"]
    torch.testing.assert_close(keras.saving.load_model(next(Path("out").glob("*.keras")))(x), model(x))


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        (layer("QDense", "q"), "layer 'q': QDense is not a class"),
        (layer("TFOpLambda", "tf.add", function="add"), "layer 'tf.add' is a TFOpLambda"),
        (
            layer("Lambda", "f", function=["4wE=", None, None]),
            "'f' is a Lambda that holds code",
        ),
        (layer("GRU", "g", units=2, time_major=True), "layer 'g' has time_major"),
        (layer("BatchNormalization", "n", mode=1), "layer 'n' .*mode"),
    ],
)
def test_old_layers_are_refused_by_name(entry, message):
    with pytest.raises(OptionsError, match=f"model file 'm.json': .*{message}"):
        build(sequential(entry))


def test_layers_of_keras_3_are_refused_by_name():
    class Twice(keras.layers.Layer):
        def call(self, x):
            return 2 * x

    def document(last):
        return json.loads(keras.Sequential([keras.Input((2,)), last]).to_json())

    with pytest.raises(OptionsError, match="'f' is a Lambda that holds code"):
        build(document(keras.layers.Lambda(lambda x: x, name="f")))
    with pytest.raises(OptionsError, match="Twice is not a class"):
        build(document(Twice()))
    assert build(document(Twice()), custom_objects={"Twice": Twice})(torch.ones(1, 2)).sum() == 4


def test_keras_has_to_be_there_with_torch(monkeypatch):
    monkeypatch.setattr(keras.backend, "backend", lambda: "jax")
    with pytest.raises(OptionsError, match="loaded with the backend jax"):
        build({})
    monkeypatch.setitem(sys.modules, "keras", None)
    with pytest.raises(OptionsError, match="pip install keras"):
        build({})


def test_the_driver_trains_evaluates_and_predicts(tmp_path, monkeypatch, capsys):
    prepare_folder(tmp_path, monkeypatch)
    model = keras.Sequential([keras.Input((8,)), keras.layers.BatchNormalization(), keras.layers.Dense(4, "softmax")])
    Path("m.json").write_text(model.to_json())
    model.save_weights("m.weights.h5")
    TrainingDriver.train(["m.json", "train.list", "val.list", "--check-data"])
    flags = "--weights m.weights.h5 --epochs 2 --trial-name t --save-best val_loss"
    TrainingDriver.train(["m.json", "train.list", "val.list", *flags.split()])
    loss = json.loads(Path("m_t_history.json").read_text())["epochs"][-1]["val_loss"]
    with h5py.File("b.h5") as file:
        x, y = file["features"][:], file["labels"][:]
    predicted = keras.saving.load_model("m_t_model.keras").predict(x, verbose=0)
    assert -np.log(predicted[range(len(y)), y]).mean() == pytest.approx(loss, rel=1e-5)
    for weights in ("m_t_model.keras", "m_t_best.keras", "m_t_weights.safetensors"):
        capsys.readouterr()
        TrainingDriver.train(f"--model m.json --val-data b.h5 --evaluate {weights}".split())
        assert float(capsys.readouterr().out.split()[2].rstrip(",")) == pytest.approx(loss, rel=1e-2)
    TrainingDriver.train(["--model", "m_t_model.keras", "--predict", "b.h5"])
    with h5py.File("b_predictions.h5") as file:
        np.testing.assert_allclose(file["predictions"], predicted, atol=1e-6)
    with pytest.raises(DataError, match=r"weights file 'b\.h5' does not fit"):
        nnlo.ModelFromJson(None, "m.json", weights="b.h5").build_model()


@pytest.mark.parametrize("version", ["2.2.4", keras.__version__])
def test_a_whole_model_in_h5(version):
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "tanh", name="dense")])
    model.compile("sgd", "mse")
    model.save("whole.h5")
    if version == "2.2.4":
        dense = layer("Dense", "dense", units=2, activation="tanh", batch_input_shape=[None, 4])
        with h5py.File("whole.h5", "a") as file:
            config = json.dumps({"class_name": "Sequential", "config": [dense]})
            file.attrs.update(keras_version=np.bytes_(version), model_config=np.bytes_(config))
    x = torch.randn(3, 4)
    assert torch.equal(nnlo.ModelPytorch(None, "whole.h5").build_model()(x), model(x))
    model.save_weights("only.weights.h5")
    with pytest.raises(OptionsError, match="holds no whole model: give weights as --weights"):
        nnlo.ModelPytorch(None, "only.weights.h5").build_model()


@pytest.mark.parametrize(
    ("compiled", "given", "asked"),
    [
        ("sgd mse", "", "--loss and --optimizer"),
        ("sgd mse", "--loss mse", "--optimizer"),
        ("sgd mse", "--loss mse --optimizer adam", ""),
        ("adam categorical_crossentropy", "", ""),
        ("clipping categorical_crossentropy", "", "--optimizer"),
        ("momentum categorical_crossentropy", "--lr 0.01", "--optimizer"),
        ("adam sparse_categorical_crossentropy", "", ""),
    ],
)
def test_another_compile_of_an_h5_file_than_the_defaults_has_to_be_given(compiled, given, asked):
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax")])
    optimizer, loss = compiled.split()
    others = {"clipping": keras.optimizers.Adam(clipnorm=1.0), "momentum": keras.optimizers.Adam(beta_1=0.5)}
    model.compile(others.get(optimizer, optimizer), loss)
    model.save("whole.h5")
    with h5py.File("data.h5", "w") as file:
        file["features"] = np.ones((8, 4), np.float32)
        file["labels"] = np.eye(2, dtype=np.float32).repeat(4, 0)
    with pytest.raises(OptionsError, match=f"is not read from an .h5 file: give {asked}$") if asked else nullcontext():
        TrainingDriver.train(f"--model whole.h5 --train-data data.h5 --epochs 1 --batch 4 {given}".split())


@pytest.mark.skipif(not PUBLIC.is_dir(), reason="no public Keras files")
def test_public_files():
    for path in PUBLIC.glob("KERAS_*.json"):
        weights = path.with_name(f"{path.stem}_weights.h5")
        model = nnlo.ModelFromJson(None, path, weights=weights if weights.exists() else None).build_model()
        assert model(torch.randn(2, *model.inputs[0].shape[1:])).isfinite().all()
        if weights.exists():
            first = next(layer for layer in model.layers if layer.weights)
            with h5py.File(weights) as file:
                group = file[first.name]
                np.testing.assert_array_equal(first.get_weights()[0], group[group.attrs["weight_names"][0]])
    with pytest.raises(OptionsError, match="QDense"):
        nnlo.ModelFromJson(None, PUBLIC / "qkeras_3layer.json").build_model()


def fit_with_failing_assets(error, folder):
    class Failing(keras.layers.Dense):
        def save_assets(self, dir_path):
            raise error

    x = np.ones((8, 4), "f4")
    nnlo.fit(keras.Sequential([keras.Input((4,)), Failing(4)]), (x, x), loss="mse", epochs=1, batch=4, output=folder)


@pytest.mark.parametrize("code", [errno.ENOENT, errno.ESTALE])
def test_an_unreadable_asset_costs_only_the_keras_file(code, tmp_path, caplog):
    fit_with_failing_assets(OSError(code, os.strerror(code), "vocab.txt"), tmp_path)
    assert "vocab.txt" in caplog.text
    assert list(tmp_path.glob("*_weights.pt"))
    assert not list(tmp_path.glob("*.keras"))


def test_a_full_disk_is_an_error_also_for_the_keras_file(tmp_path):
    with pytest.raises(StorageError, match=r"model\.keras: cannot write \(No space"):
        fit_with_failing_assets(OSError(errno.ENOSPC, "No space left on device"), tmp_path)


def test_files_are_written_and_read_in_a_folder_that_keras_takes_for_remote(tmp_path, monkeypatch):
    x = np.ones((8, 4), "f4")
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.save_weights(tmp_path / "first.weights.h5")
    first_loss = np.mean((model.predict(x, verbose=0) - x) ** 2)
    monkeypatch.setattr("keras.src.utils.file_utils.is_remote_path", lambda path: str(path).startswith(str(tmp_path)))
    nnlo.fit(model, (x, x), loss="mse", epochs=1, batch=4, output=tmp_path)
    [archive] = tmp_path.glob("*.keras")
    loaded = read_model(archive)
    np.testing.assert_array_equal(loaded.get_weights()[0], model.get_weights()[0])
    load_keras_weights(KerasModule(loaded), tmp_path / "first.weights.h5")
    assert np.mean((loaded.predict(x, verbose=0) - x) ** 2) == first_loss


def test_a_json_text_stands_for_its_file():
    text = json.dumps(sequential(layer("Dense", "d", batch_input_shape=[None, 3], output_dim=2)))
    old = nnlo.ModelFromJson(None, json_str=text).build_model()
    new = nnlo.ModelFromJson(None, json_str=old.to_json()).build_model()
    assert [tuple(weight.shape) for weight in new.weights] == [(3, 2), (2,)]
    with pytest.raises(OptionsError, match=r"^json_str cannot be read"):
        nnlo.ModelFromJson(None, json_str="m.json").build_model()
    with pytest.raises(OptionsError, match="either filename or json_str"):
        nnlo.ModelFromJson(None, "m.json", json_str=text)
