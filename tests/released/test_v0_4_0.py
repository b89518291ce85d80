"""Trainings, searches and loops that version 0.4.0 left unfinished resume to that version's results."""

import json
from pathlib import Path

import pytest
from safetensors.torch import load_file

from nnlo.errors import Preempted
from tests.released import v0_3_0, v0_4_0
from tests.released.trainings import MID_EPOCH, SAMPLES, assert_close, needs_mpich, unpack_run

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.parametrize("name", v0_4_0.FITS)
def test_fit_with_split_batches_resumes_to_the_released_result(name):
    expected = unpack_run(v0_4_0.FOLDER, "fits", name)
    options = {"gather_loss": False} if name == "large_outputs" else {}  # as version 0.4.0 had decided
    assert_close(v0_4_0.fit(name, **options), expected)


@pytest.mark.slow
def test_loss_of_large_outputs_stays_local_through_a_further_checkpoint():
    expected = unpack_run(v0_4_0.FOLDER, "fits", "large_outputs")
    with pytest.raises(Preempted):
        v0_4_0.fit("large_outputs", interrupt_at=MID_EPOCH + SAMPLES, gather_loss=False)
    result = v0_4_0.fit("large_outputs")
    assert_close({**result, "restored_at": result["restored_at"][:1]}, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_4_0.SEARCHES)
def test_search_resumes_to_the_released_figures(name):
    if name == "keras":
        pytest.importorskip("keras")
    expected = unpack_run(v0_4_0.FOLDER, "searches", name)
    assert_close(v0_4_0.finish_search(name), expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", [name for name in v0_4_0.LOOPS if name != "dropout_drawn"])
def test_loop_resumes_to_the_released_weights(name):
    expected = unpack_run(v0_4_0.FOLDER, "loops", name)
    job = v0_4_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)


@pytest.mark.slow
@needs_mpich
def test_loop_that_draws_its_batches_opens_whole_and_takes_the_steps_that_were_left():
    """It draws other batches than the release did, so its final weights tell nothing."""
    expected = unpack_run(v0_4_0.FOLDER, "loops", "dropout_drawn")
    tensors = [tensor for path in Path("stored").rglob("*.safetensors") for tensor in load_file(path).values()]
    stored_numbers = {number for tensor in tensors for number in tensor.flatten().tolist()}
    job = v0_4_0.launch_loop("dropout_drawn")
    assert job.code == 0, job
    states = [json.loads(line) for line in Path("states.jsonl").read_text().splitlines()]
    assert [state["step"] for state in states] == list(range(16, 24))
    assert set(states[0]["numbers"]) <= stored_numbers, "the weights and momenta must be those of the checkpoint"
    result = v0_3_0.read_loop_result()
    assert result["weights"] != states[0]["numbers"][: len(result["weights"])]
    assert (result["entries"], result["restored_at"]) == (expected["entries"], expected["restored_at"])
