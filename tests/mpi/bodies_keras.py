"""Bodies for test_keras.py: the table of Keras models over real MPI."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import nnlo
from tests.support.keras_models import CASES, callbacks_that_change_things, check_against_keras, two_outputs


@pytest.mark.parametrize("make", CASES)
def body_the_table_with_a_master(comm: Any, make) -> None:
    check_against_keras(make, comm=comm)


@pytest.mark.parametrize("make", [two_outputs, callbacks_that_change_things])
def body_the_worker_has_the_optimizer(comm: Any, make) -> None:
    check_against_keras(make, comm=comm, mode="allreduce")


@pytest.mark.parametrize("form", ["inputs", "pair", "dict"])
def body_predictions_follow_the_shuffle_of_rank_0(comm: Any, form) -> None:
    keras = pytest.importorskip("keras")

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
    assert np.allclose(nnlo.predict(model, Shuffled(comm.rank), comm=comm), Shuffled(0).rows)
