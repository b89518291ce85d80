"""Errors and warnings of the Python functions name keywords, not flags."""

import pytest

from nnlo.logs import LOG
from nnlo.resolve.keywords import name_keywords, spell_as_keywords
from nnlo.resolve.training import training_options


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("--train-data: no file (--labels-name)", "`train_data`: no file (`labels_name`)"),
        ("give --mode allreduce, or --lr 1e-05.", "give mode='allreduce', or lr=1e-05."),
        (
            "lower --val-batch (val_batch), or give --optimizer get_optimizer",
            "lower `val_batch`, or give optimizer='get_optimizer'",
        ),
        ("this --mode has no rate", "this `mode` has no rate"),
    ],
)
def test_flags_become_keywords(message, expected):
    assert spell_as_keywords(message, training_options()) == expected


@pytest.mark.parametrize("message", ["mpirun --with-ft ulfm", "runs/a--seed 1", "'--batch'", "--check-data names them"])
def test_other_words_stay(message):
    assert spell_as_keywords(message, training_options()) == message


def test_warnings_name_keywords_only_within_a_call(caplog):
    with name_keywords(training_options):
        LOG.warning("5%% are left: give --batch %d", 8)
    LOG.warning("lower --batch")
    assert caplog.messages == ["5% are left: give batch=8", "lower --batch"]
