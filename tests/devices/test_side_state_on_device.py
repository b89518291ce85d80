"""A loss's buffers and a model's plain attributes follow the model to its device, and come back."""

import pytest

from nnlo.comm.virtual import VirtualWorld
from tests.support import step_state
from tests.support.side_state import (
    LOSSES,
    ClassCounts,
    FirstBatch,
    RunningMean,
    Sums,
    assert_plain,
    fit,
    train_plainly,
)

on_both = pytest.mark.parametrize("ranks", [1, 3])


def place(ranks, device):
    return {"comm": VirtualWorld(ranks) if ranks > 1 else None, "device": str(device)}


class OnHost(RunningMean):
    def forward(self, output, labels):
        return super().forward(output.cpu(), labels.cpu()).to(output.device)


@pytest.mark.sampled(4)
@on_both
@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("make_loss", LOSSES)
def test_a_loss_with_state_trains_as_in_a_plain_loop(device, make_loss, in_step, ranks):
    found = fit(make_loss=make_loss, in_step=in_step, **place(ranks, device))
    assert all(buffer.is_cpu for buffer in found[1].buffers())
    assert_plain(found, train_plainly(make_loss=make_loss))


@on_both
def test_a_step_may_keep_its_loss_on_the_cpu(device, ranks):
    assert_plain(fit(make_loss=OnHost, in_step=True, **place(ranks, device)), train_plainly(make_loss=OnHost))


@pytest.mark.sampled(2)
@on_both
@pytest.mark.parametrize("layer", [Sums, FirstBatch])
def test_a_resume_gives_the_unbroken_run(device, tmp_path, layer, ranks):
    options = {"checkpoint": tmp_path, "restore": "auto"}
    fit(layer, ClassCounts, epochs=1, **options, **place(ranks, device))
    assert_plain(fit(layer, ClassCounts, **options, **place(ranks, device)), train_plainly(layer, ClassCounts))


@pytest.mark.sampled
@pytest.mark.parametrize("kind", step_state.KINDS)
@pytest.mark.parametrize(
    ("cause", "ranks"), [("nan", 1), ("nan", 3), ("overflow", 1), ("resume", 1), ("empty part", 3)]
)
def test_a_steps_variables_are_as_in_a_plain_loop(device, cause, ranks, kind, tmp_path):
    step_state.check(cause, kind, tmp_path, **place(ranks, device))
