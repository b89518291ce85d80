"""The table of Keras models over real MPI."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import nnlo

pytest.importorskip("keras")

from tests.mpi.bodies import bodies_test
from tests.support.keras_masks import check_masked
from tests.support.keras_models import CASES, callbacks_that_change_things, check_against_keras, keras, two_outputs
from tests.support.keras_norms import NORM_MODELS, check_batch_normalization
from tests.support.keras_optimizers import assert_same_state, build, train_in_keras, train_in_nnlo, two_optimizers
from tests.support.keras_terms import check_added_term, gathered_sparsity, gathered_sum, sparsity

test = bodies_test(ranks=(2,), seconds=300, others=())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("make", CASES)
def body_the_table_with_a_master(comm: Any, make) -> None:
    check_against_keras(make, comm=comm)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("make", [two_outputs, callbacks_that_change_things])
def body_the_worker_has_the_optimizer(comm: Any, make) -> None:
    check_against_keras(make, comm=comm, mode="allreduce")


@pytest.mark.parametrize("form", ["inputs", "pair", "dict"])
def body_predictions_follow_each_ranks_own_shuffle(comm: Any, form) -> None:
    class Shuffled(keras.utils.Sequence):
        def __init__(self, seed):
            super().__init__()
            self.rows = np.random.default_rng(seed).permutation(22)[:, None] / 22

        def __len__(self):
            return 6

        def __getitem__(self, number):
            x = self.rows[4 * number : 4 * number + 4]
            return {"inputs": x, "pair": (x, x), "dict": {"x": x}}[form]

    model = keras.Sequential([keras.Input((1,), name="x"), keras.layers.Dense(1, kernel_initializer="ones")])
    assert np.allclose(nnlo.predict(model, Shuffled(comm.rank), comm=comm), Shuffled(comm.rank).rows)


@pytest.mark.parametrize("form", ["DataLoader", "PyDataset"])
def body_split_batches_give_the_weights_of_keras(comm: Any, form) -> None:
    keras = pytest.importorskip("keras")
    x = np.random.default_rng(0).normal(size=(23, 4)).astype("float32")
    y = x[:, :3].argmax(1)

    class Batches(keras.utils.PyDataset):
        def __len__(self):
            return 4

        def __getitem__(self, number):
            return x[7 * number :][:7], y[7 * number :][:7]

    def make_model():
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(3, "softmax", kernel_regularizer="l2")])
        rate = keras.optimizers.schedules.CosineDecay(0.05, 8)
        model.compile(keras.optimizers.Adam(rate), "sparse_categorical_crossentropy")
        return model

    plain = make_model()
    losses = plain.fit(x, y, batch_size=7, epochs=2, shuffle=False, verbose=0).history["loss"]
    model = make_model()
    data = Batches() if form == "PyDataset" else DataLoader(list(zip(x, y, strict=True)), 7)
    shuffle = False if form == "PyDataset" else None
    history = nnlo.fit(model, data, epochs=2, shuffle=shuffle, split_batches=True, comm=comm, verbose=False)
    assert [entry["loss"] for entry in history["epochs"]] == pytest.approx(losses, abs=1e-5)
    for weights, expected in zip(model.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(weights, expected, atol=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("make", NORM_MODELS)
def body_batch_normalization_sees_the_global_batch(comm: Any, make) -> None:
    check_batch_normalization(NORM_MODELS[make], comm)


@pytest.mark.parametrize("loss", ["mse", "dice"])
def body_added_terms_of_gathered_rows_are_those_of_the_global_batch(comm: Any, loss) -> None:
    check_added_term(comm, loss=loss, term=gathered_sum)


def body_a_term_of_gathered_rows_replaces_an_activity_regulariser(comm: Any) -> None:
    check_added_term(comm, {"loss": "mse", "activity_regularizer": sparsity}, loss="mse", term=gathered_sparsity)


@pytest.mark.parametrize("name", ["a mask and two outputs", "an ignored class"])
def body_means_over_tokens_are_those_of_the_global_batch(comm: Any, name) -> None:
    check_masked(name, comm=comm, split_batches=True)


def body_every_rank_gets_the_state_of_a_multi_optimizer(comm: Any) -> None:
    assert_same_state(train_in_nnlo(build(two_optimizers, seed=comm.rank), comm), train_in_keras(build(two_optimizers)))


def body_the_best_weights_score_as_in_keras_with_the_work_shared(comm):
    x = np.random.default_rng(0).normal(size=(203, 4)).astype("f4")
    y = (x[:, :1] > 0).astype("f4")
    rows = []

    class Counting(keras.layers.Identity):
        def call(self, inputs):
            rows.append(inputs.shape[0])
            return inputs

    keras.utils.set_random_seed(0)
    last = keras.layers.Dense(1, "sigmoid", kernel_regularizer="l2")
    model = keras.Sequential([keras.Input((4,)), Counting(), keras.layers.BatchNormalization(), last])
    model.compile(keras.optimizers.Adam(0.1), "binary_crossentropy", metrics=["accuracy", keras.metrics.AUC()])
    options = {"epochs": 3, "split_batches": True, "restore_best_weights": True, "verbose": False}
    history = nnlo.fit(model, (x, y), (x, 1 - y), comm=comm, **options)
    rows.clear()
    scores = nnlo.evaluate(model, (x, 1 - y), batch=10, comm=comm)
    assert sum(rows) < len(x) / comm.size + 50
    expected = model.evaluate(x, 1 - y, batch_size=10, verbose=0, return_dict=True)
    assert {name: scores[name] for name in expected} == pytest.approx(expected, abs=1e-5)
    assert scores["loss"] == pytest.approx(history["epochs"][0]["val_loss"], abs=1e-5)


@pytest.mark.parametrize("shares", [None, True])
def body_a_managers_evaluation_is_shared_only_when_asked(comm, shares):
    sizes = []

    class Noting(keras.layers.Dense):
        def call(self, x):
            sizes.append(len(x))
            return super().call(x)

    def error(labels, output):
        return (labels - output).abs().mean(-1)

    class Builder(nnlo.ModelBuilder):
        def build_model(self):
            model = keras.Sequential([keras.Input((2,)), Noting(2)])
            model.compile(loss=error)
            return model

    data = DataLoader(TensorDataset(torch.ones(600, 2), torch.ones(600, 2)), 100)
    manager = nnlo.MPIManager(
        comm, data, nnlo.Algo("sgd"), Builder(), 1, None, None, val_data=data, output=None, share_validation=shares
    )
    manager.evaluate_and_export()
    assert (100 in sizes) == (comm.rank == 0 or bool(shares))
