"""A loop stops soon after a signal in any pass over a loader, or says that it waits, and resumes exactly."""

import pytest

from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.passes import STOPPING, WAITING, WAITS, Loop, stop_and_resume


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("form", "stop"), [(form, stop) for form, stops in STOPPING.items() for stop in stops])
def test_a_loop_stops_within_two_steps(form, stop, tmp_path):
    steps, warnings = stop_and_resume(form, stop, tmp_path, split_batches=True)
    assert steps <= stop + 2
    is_undecided = "passes" in form  # in its first epoch
    assert [WAITS in text for text in warnings] == [True] * is_undecided


@pytest.mark.sampled(2)
@pytest.mark.parametrize("order", ["generator", "sampler", "processes"])
@pytest.mark.parametrize(("form", "stop"), [("two_cycled", 12), ("passes_with_a_cycled_loader", 17)])
def test_a_later_pass_resumes_in_its_order(form, stop, order, tmp_path):
    steps, _ = stop_and_resume(form, stop, tmp_path, order=order)
    assert steps <= stop + 2


@pytest.mark.parametrize(("form", "stop", "end"), WAITING)
def test_a_checkpoint_waits_where_the_loop_might_repeat_steps(form, stop, end, tmp_path):
    steps, warnings = stop_and_resume(form, stop, tmp_path)
    assert steps == end
    assert [WAITS in text for text in warnings] == [True]


@pytest.mark.parametrize(("form", "stop"), [("renewed_in_each_epoch", 5), ("three_passes", 17)])
def test_a_resumed_loop_stops_and_resumes_again(form, stop, tmp_path):
    def start(stop=None, **options):
        with loops.running(**options) as run:
            loop = Loop(run, 6, "shuffle", stop)
            loop.train(form)
        return loop

    assert start(stop, checkpoint=tmp_path).steps <= stop + 2
    assert start(4, checkpoint=tmp_path, restore="auto").steps <= 6
    resumed = start(checkpoint=tmp_path, restore="auto")
    loops.assert_same(resumed.model.state_dict(), start().model.state_dict())


def test_a_loop_that_lacks_the_saved_pass_is_refused(tmp_path):
    with loops.running(checkpoint=tmp_path) as run:
        Loop(run, 6, "shuffle", stop=21).train("three_passes")
    with pytest.raises(OptionsError, match="more passes"), loops.running(restore=tmp_path) as run:
        Loop(run, 6, "shuffle").train("second_cycled")


@pytest.mark.parametrize(("steps", "has_checkpoints", "warnings"), [(2, True, 1), (1, True, 0), (2, False, 0)])
def test_steps_without_a_loader_warn_at_once_that_a_checkpoint_waits(steps, has_checkpoints, warnings, tmp_path):
    with loops.warnings_of_nnlo() as texts, loops.running(checkpoint=tmp_path if has_checkpoints else None) as run:
        model = loops.network()
        model, optimizer = run.prepare(model, loops.plain_sgd(model))
        for _ in run.epochs(2):
            for _ in range(steps):
                loops.take_step(run, model, optimizer, loops.dataset()[:])
            assert [WAITS in text for text in texts] == [True] * warnings
