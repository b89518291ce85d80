"""What commit a72b3e98 stored, also with several servers, several optimizers and Keras, gives that commit's results."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.released import v0_1_0_second
from tests.released.trainings import assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs")
EXPECTED = json.loads((v0_1_0_second.FOLDER / "expected.json").read_text())
WITH_KERAS = [pytest.mark.slow, pytest.mark.skipif(not find_spec("keras"), reason="needs Keras")]


def cases(names):
    return [pytest.param(name, marks=WITH_KERAS if name.startswith("keras") else ()) for name in names]


@pytest.mark.sampled(7)
@pytest.mark.parametrize("name", cases(v0_1_0_second.FITS))
@pytest.mark.usefixtures("averaged_statistics")
def test_checkpoint_resumes_to_the_released_result(name):
    unpack("files", name, ".", v0_1_0_second.FOLDER)
    assert_close(v0_1_0_second.fit(name, checkpoint="checkpoint", restore="auto"), EXPECTED[name])


@pytest.mark.parametrize("name", cases(["keras_downpour"]))
def test_statistics_that_follow_every_batch_leave_the_resumed_training_as_it_was(name):
    unpack("files", name, ".", v0_1_0_second.FOLDER)
    result = v0_1_0_second.fit(name, checkpoint="checkpoint", restore="auto")
    assert_close(*({key: run[key] for key in ("loss", "samples", "restored_at")} for run in (result, EXPECTED[name])))


@pytest.mark.parametrize("name", cases(["plain_torch", "keras_one_process"]))
def test_every_file_of_weights_can_be_started_from(name):
    unpack("files", name, ".", v0_1_0_second.FOLDER)
    paths = sorted(Path("run").iterdir())
    assert {path.suffix for path in paths} >= {".pt", ".safetensors"}
    for path in paths:
        assert v0_1_0_second.measure(name, path) == pytest.approx(EXPECTED[name]["val_loss"][-1], rel=1e-4), path
