"""Bodies for test_keras.py: the table of Keras models over real MPI."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.keras_models import CASES, callbacks_that_change_things, check_against_keras, two_outputs


@pytest.mark.parametrize("make", CASES)
def body_the_table_with_a_master(comm: Any, make) -> None:
    check_against_keras(make, comm=comm)


@pytest.mark.parametrize("make", [two_outputs, callbacks_that_change_things])
def body_the_worker_has_the_optimizer(comm: Any, make) -> None:
    check_against_keras(make, comm=comm, mode="allreduce")
