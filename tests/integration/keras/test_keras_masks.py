"""Losses that Keras divides by a number of tokens or a total weight train and are logged as under `model.fit`."""

import pytest

import nnlo
from nnlo.comm.virtual import VirtualWorld

pytest.importorskip("keras")

from tests.support.keras_masks import CASES, KINDS, TOKENS, build, check_masked

pytestmark = pytest.mark.slow


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", CASES)
def test_split_batches(name):
    check_masked(name, split_batches=True, comm=VirtualWorld(4))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["a mask and two outputs", "an ignored class"])
@pytest.mark.parametrize("ranks", [0, 3])
def test_micro_batches(name, ranks):
    check_masked(name, micro_batch=2, split_batches=True, comm=VirtualWorld(ranks) if ranks else None)


def test_whole_batches_that_are_averaged_get_a_warning():
    model = build(*CASES["a mask and two outputs"][:2])
    options = {"batch": 3, "epochs": 1, "mode": "allreduce", "verbose": False}
    history = nnlo.fit(model, (TOKENS, [TOKENS, KINDS]), comm=VirtualWorld(3), **options)
    assert any("leave out mode='allreduce'" in warning for warning in history["warnings"])
