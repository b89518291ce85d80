"""TrainingDriver MODEL TRAIN.list VAL.list."""

import pytest

from nnlo.cli.training import command
from nnlo.errors import OptionsError


@pytest.mark.parametrize(
    "line",
    ["m.json t.list v.list --epochs 2", "--epochs 2 m.json t.list v.list", "m.json --epochs 2 t.list v.list"],
)
def test_three_words_are_the_model_and_the_lists(line):
    flags = "--model m.json --train-data t.list --val-data v.list --epochs 2"
    assert command().parse(line.split()) == command().parse(flags.split())


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("m.json t.list", "unexpected argument 'm.json'.*MODEL TRAIN.list VAL.list"),
        ("m.json t.list v.list --model mnist", "'m.json' stands for --model"),
        ("m.json t.list v.list --val-data a.h5 b.h5", "'v.list' stands for --val-data"),
        ("m.json t.list -x", "unexpected argument '-x'"),
    ],
)
def test_other_words_are_refused(line, message):
    with pytest.raises(OptionsError, match=message):
        command().parse(line.split())
