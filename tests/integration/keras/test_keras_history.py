"""What a training of a Keras model records and shows."""

import numpy as np
import pytest

import nnlo
from nnlo.comm.virtual import VirtualWorld

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(16, 3)).astype("float32")
DATA = (X, X.argmax(1))


def make_model(rate=0.1):
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(3, "softmax")])
    model.compile(keras.optimizers.SGD(rate), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def test_the_model_has_the_history_of_keras_own_fit():
    expected = make_model().fit(*DATA, validation_data=DATA, epochs=2, verbose=0)
    model = make_model()
    nnlo.fit(model, DATA, DATA, epochs=2, verbose=False)
    assert model.history.epoch == expected.epoch
    assert model.history.history == {name: pytest.approx(values) for name, values in expected.history.items()}


def test_model_and_metrics_are_shown_by_the_users_names(capsys):
    history = nnlo.fit(make_model(), DATA, DATA, epochs=1)
    line = next(line for line in capsys.readouterr().err.splitlines() if "done" in line)
    assert [word for word in line.split() if "acc" in word] == ["accuracy", "val_accuracy"]
    assert history["model_class"] == "Sequential"
    assert history["epochs"][0]["val_acc"] == history["epochs"][0]["val_accuracy"]


@pytest.mark.parametrize("ranks", [None, 3])
def test_a_progress_bar_shows_the_training_and_leaves_it_alone(ranks, capsys):
    plain, model = make_model(), make_model()
    nnlo.fit(plain, DATA, DATA, epochs=2, batch=4, comm=ranks and VirtualWorld(ranks))
    callbacks = [keras.callbacks.ProgbarLogger()]
    nnlo.fit(model, DATA, DATA, epochs=2, batch=4, comm=ranks and VirtualWorld(ranks), callbacks=callbacks)
    shown = capsys.readouterr().out
    assert "Epoch 2/2" in shown and "4/4" in shown and "val_loss" in shown
    np.testing.assert_allclose(model.get_weights()[0], plain.get_weights()[0], atol=1e-6)


def test_a_progress_bar_with_its_own_hook_for_test_batches_is_refused():
    class Bar(keras.callbacks.ProgbarLogger):
        def on_test_batch_end(self, batch, logs=None):
            print(batch)

    with pytest.raises(nnlo.errors.OptionsError, match="on_test_batch_end would never be called"):
        nnlo.fit(make_model(), DATA, DATA, epochs=1, callbacks=[Bar()])


def test_the_files_have_their_released_names(tmp_path):
    nnlo.fit(make_model(), DATA, epochs=1, output=tmp_path, trial_name="a", verbose=False)
    assert (tmp_path / "KerasModule_a_weights.pt").is_file()


@pytest.mark.parametrize(("ranks", "mode"), [(None, None), (3, None), (3, "allreduce"), (3, "local")])
def test_the_rate_of_a_schedule_is_that_of_the_last_step(ranks, mode):
    model = make_model(keras.optimizers.schedules.ExponentialDecay(0.1, 1, 0.9))
    model.fit(*DATA, verbose=0)
    history = nnlo.fit(model, DATA, batch=4, epochs=2, mode=mode, comm=ranks and VirtualWorld(ranks), verbose=False)
    assert history["epochs"][-1]["lr"] == pytest.approx(0.1 * 0.9 ** (int(model.optimizer.iterations.numpy()) - 1))


@pytest.mark.parametrize(
    ("loss", "boundary"),
    [("mse", 0.5), (lambda labels, output: keras.losses.binary_crossentropy(labels, output, True), 0)],
)
def test_a_compiled_loss_shows_where_the_classes_part(loss, boundary):
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile(keras.optimizers.SGD(1e-9), loss)
    data = (X[:, :1], (X[:, :1] > boundary).astype("float32"))
    assert nnlo.fit(model, data, data, metrics=["acc"], epochs=1, verbose=False)["epochs"][0]["val_acc"] == 1


def test_callbacks_get_the_training_figures_of_each_output():
    def train(fit):
        keras.utils.set_random_seed(0)
        inputs = keras.Input((3,))
        model = keras.Model(inputs, [keras.layers.Dense(3, name=name)(inputs) for name in "ab"])
        model.compile("sgd", ["mse"] * 2, metrics=[["mae"]] * 2)
        recorder = keras.callbacks.History()
        fit(model, epochs=1, callbacks=[recorder], verbose=False)
        return {name: values[0] for name, values in recorder.history.items()}

    expected = train(lambda model, **options: model.fit(X, [X, -X], **options))
    expected["mae"] = expected["a_mae"]  # nnlo's own name, which a callback may monitor too
    assert train(lambda model, **options: nnlo.fit(model, (X, [X, -X]), **options)) == pytest.approx(expected, rel=1e-5)


def test_csv_has_the_columns_of_keras_while_an_alias_is_monitored(tmp_path):
    paths = [tmp_path / "keras.csv", tmp_path / "nnlo.csv"]
    make_model().fit(*DATA, validation_data=DATA, callbacks=[keras.callbacks.CSVLogger(paths[0])], verbose=0)
    stopping = keras.callbacks.EarlyStopping("val_acc")
    callbacks = [keras.callbacks.CSVLogger(paths[1]), stopping]
    history = nnlo.fit(make_model(), DATA, DATA, epochs=1, callbacks=callbacks, verbose=False)
    assert paths[1].read_text().splitlines()[0] == paths[0].read_text().splitlines()[0]
    assert stopping.best == history["epochs"][0]["val_accuracy"]


def test_the_report_names_the_output_of_an_accuracy_and_has_no_rate_as_a_metric(tmp_path):
    inputs = keras.Input((3,))
    model = keras.Model(inputs, [keras.layers.Dense(3, "softmax", name=name)(inputs) for name in ("kind", "site")])
    model.compile("sgd", ["sparse_categorical_crossentropy"] * 2)
    data = (X, [DATA[1]] * 2)
    callbacks = [keras.callbacks.ReduceLROnPlateau()]
    history = nnlo.fit(model, data, data, epochs=1, callbacks=callbacks, output=tmp_path, report=True, verbose=False)
    report = next(tmp_path.glob("*.html")).read_text()
    assert "Validation kind_acc" in report
    assert "Validation accuracy" not in report
    assert "Training learning_rate" not in report
    assert history["epochs"][0]["val_acc"] == (model.predict(X, verbose=0)[0].argmax(1) == DATA[1]).mean()


@pytest.mark.parametrize("is_mean", [True, False])
def test_a_compiled_loss_that_is_no_mean_gets_a_warning(is_mean, caplog):
    layers = [
        keras.layers.BatchNormalization(),
        keras.layers.Dropout(0.5),
        keras.layers.Dense(3, kernel_regularizer="l2"),
    ]
    model = keras.Sequential([keras.Input((3,)), *layers])
    model.compile("sgd", "mse" if is_mean else lambda labels, output: keras.ops.sum((labels - output) ** 2))
    nnlo.fit(model, (X, X), batch=8, epochs=1, synchronous=True, comm=VirtualWorld(3), verbose=False)
    assert ("not a mean over samples" in caplog.text) != is_mean
