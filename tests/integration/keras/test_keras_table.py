"""The table of Keras models, in one process."""

import pytest

pytest.importorskip("keras")

from tests.support.keras_models import CASES, check_against_keras

pytestmark = pytest.mark.slow


@pytest.mark.sampled(3)
@pytest.mark.parametrize("make", CASES, ids=lambda make: make.__name__)
def test_as_in_keras(make):
    check_against_keras(make)
