"""The error for workers that make different collective calls."""

import pytest

from nnlo.errors import TrainingError
from nnlo.loop.group import Answer
from nnlo.loop.rendezvous import _check_calls


def test_it_names_a_guard_and_values_that_differ():
    answers = [Answer(1, call, None, 0, 1, False, False, {}) for call in ("calls run.save()", "ends an epoch")]
    with pytest.raises(TrainingError, match=r"if run\.is_main, nor .* values that differ between the ranks"):
        _check_calls(answers)
