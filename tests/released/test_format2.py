"""Checkpoints of format 2 lead to the results that were reached from them when they were written."""

import json
from pathlib import Path

import pytest

from tests.released.trainings import CHECKPOINTS, FORMAT2, assert_close, train, unpack

EPOCHS = 4
#: Of each run, the first checkpoint, to whose history the third has appended, and the third, from within an epoch.
EXPECTED = json.loads((FORMAT2 / "expected.json").read_text())


@pytest.mark.parametrize("name", EXPECTED)
def test_checkpoint_resumes_with_its_whole_history(name, inputs):
    run = name.partition("/")[0]
    unpack("checkpoints", run, Path("stored", run), FORMAT2)
    training = CHECKPOINTS[run]
    assert_close(train(training, epochs=EPOCHS, restore=Path("stored", name)), EXPECTED[name])
