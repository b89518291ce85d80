"""`validation_freq` and `min_delta` do what they do in Keras, also across a resume."""

import tempfile

import numpy as np
import pytest

import nnlo
from tests.mpi.bodies import bodies_test

keras = pytest.importorskip("keras")
test = bodies_test(ranks=(3,), seconds=120, others=())

X = np.random.default_rng(0).normal(size=(12, 4)).astype("float32")
Y = X.sum(1, keepdims=True)


def build():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.2), "mse")
    return model


def make_callbacks():
    return [
        keras.callbacks.ReduceLROnPlateau(patience=1, factor=0.5, min_delta=0.2),
        keras.callbacks.EarlyStopping(patience=2, min_delta=0.2, restore_best_weights=True),
    ]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("ranks", "rule"), [(1, "nnlo"), (3, "nnlo"), (3, "keras")])
def body_a_resumed_run_validates_and_stops_as_in_keras(comm, ranks, rule):
    if ranks == 1:
        is_first = comm.rank == 0
        comm = comm.Split(comm.rank)
        if not is_first:
            return
    expected = build()
    done = expected.fit(X, Y, 12, 20, 0, make_callbacks(), validation_data=(X, Y), validation_freq=2).history
    assert 4 < len(done["loss"]) < 20

    options = {"batch": 12, "split_batches": True, "validation_freq": 2, "verbose": False, "comm": comm}
    if rule == "nnlo":
        options |= {"early_stopping": "val_loss,<,2", "min_delta": 0.2, "restore_best_weights": True}
    with tempfile.TemporaryDirectory() as own:
        folder = comm.bcast(own)
        for epochs in (len(done["loss"]) - 2, 20):
            model = build()
            options["callbacks"] = make_callbacks()[: 1 if rule == "nnlo" else 2]
            history = nnlo.fit(model, (X, Y), (X, Y), epochs=epochs, checkpoint=folder, restore="auto", **options)
        comm.Barrier()

    for weights, wanted in zip(model.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(weights, wanted, atol=1e-5)
    if comm.rank == 0:
        assert [entry["lr"] for entry in history["epochs"]] == pytest.approx(done["learning_rate"])
        assert [entry["val_loss"] for entry in history["validations"]] == pytest.approx(done["val_loss"], abs=1e-5)
