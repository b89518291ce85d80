"""Trainings and loops with sample sizes, schedulers or lazy layers that version 0.7.0 left unfinished resume."""

from functools import partial

import pytest

from tests.released import v0_3_0, v0_7_0
from tests.released.trainings import assert_close, needs_mpich, unpack, unpack_run
from tests.released.v0_7_0_parts import build_plateau
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_7_0.FITS), ("sizes_gathered", 2)])
def test_fit_resumes_to_the_result_of_the_releases_unbroken_run(name, workers):
    expected = unpack_run(v0_7_0.FOLDER, "fits", name)
    assert_close(v0_7_0.fit(name, workers=workers), expected)


def test_stored_start_of_a_scheduler_tells_that_the_script_has_changed_a_setting():
    """The run goes on at the rates that the new scheduler would have reached by then."""
    unpack("fits", "plateau", "stored", v0_7_0.FOLDER)
    rates = v0_7_0.fit("plateau", scheduler=partial(build_plateau, factor=0.1))["rates"]
    assert rates == pytest.approx([v0_7_0.RATE * factor for factor in (1, 1, 0.1, 0.1**2)])


def test_stored_names_of_columns_are_compared_with_those_of_the_resumed_run():
    unpack("fits", "columns", "stored", v0_7_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        v0_7_0.fit("columns", data=partial(v0_7_0.build_table, names=list("abcdef")))
    assert any("pt, eta" in text for text in warnings), warnings


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_7_0.LOOPS)
def test_loop_resumes_to_the_weights_of_the_releases_unbroken_run(name):
    expected = unpack_run(v0_7_0.FOLDER, "loops", name)
    job = v0_7_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)
