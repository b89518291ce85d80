"""Errors of the Python functions name keywords, not flags."""

import pytest

from nnlo.resolve.keywords import spell_as_keywords
from nnlo.resolve.training import training_options


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("--train-data: no file (--labels-name)", "`train_data`: no file (`labels_name`)"),
        ("give --mode allreduce, or --lr 1e-05.", "give mode='allreduce', or lr=1e-05."),
        ("this --mode has no rate", "this `mode` has no rate"),
    ],
)
def test_flags_become_keywords(message, expected):
    assert spell_as_keywords(message, training_options()) == expected


@pytest.mark.parametrize("message", ["mpirun --with-ft ulfm", "runs/a--seed 1", "'--batch'", "--check-data names them"])
def test_other_words_stay(message):
    assert spell_as_keywords(message, training_options()) == message
