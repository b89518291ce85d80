"""Checkpoints of version 0.5.0 resume with torch.compile in other places, although their names have its parts."""

import pytest
import torch

from tests.released.trainings import unpack
from tests.released.v0_5_0_compiled import ARCHIVE, PLACES, fit, loop


@pytest.mark.parametrize("train", [fit, loop])
@pytest.mark.parametrize(
    ("name", "places"),
    [("whole", []), ("parts", []), *(pytest.param(name, [""], marks=pytest.mark.slow) for name in PLACES)],
    ids=str,
)
def test_a_compiled_run_resumes_twice(train, name, places, tmp_path):
    unpack("compiled", ".", tmp_path, ARCHIVE.parent)
    folder = tmp_path / f"{train.__name__}-{name}"
    train(places, 2, checkpoint=folder, restore=folder)
    torch.testing.assert_close(train([], 3, restore=folder), train([], 3))
