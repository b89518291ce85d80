"""On real ranks, `fit` averages, adds, collates whole or computes whole, whichever gives the result of one process."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from tests.mpi.bodies import bodies_test
from tests.support.batch_losses import assert_same_model, build
from tests.support.hard_programs import PROGRAMS, WHOLE, Program

test = bodies_test(ranks=(3,), seconds=120, others=())


def with_clipping_hook():
    model = build()
    model[0].weight.register_hook(lambda gradient: gradient.clamp(-0.2, 0.2))
    return model


def with_hook_after_accumulation():
    def clip(weights):
        nn.utils.clip_grad_norm_(weights, 0.1)

    model = build()
    model[0].weight.register_post_accumulate_grad_hook(clip)
    return model


NAMES = ["Dice in a step", "memory queue", "clipping step", "summed step with BatchNorm", "padding that counts"]
CASES = {name: PROGRAMS[name] for name in [*NAMES, "gather in a layer"]} | {
    "hook of a weight": Program("whole", "gradient of '0.weight'", with_clipping_hook),
    "hook after accumulation": Program("whole", "gradient of '0.weight'", with_hook_after_accumulation),
    "scripted model": Program("whole", "buffer '1.running_", lambda: torch.jit.script(build(nn.BatchNorm1d))),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", list(CASES))
def body_a_program_trains_as_in_a_plain_loop(comm, name):
    program = CASES[name]
    model, history = program.fit(comm)
    plain, loss = program.train_plainly()
    assert_same_model(model, plain)
    if comm.rank == 0:
        assert history["epochs"][-1]["loss"] == pytest.approx(loss, abs=1e-9)
        warnings = history.get("warnings", [])
        assert [WHOLE in text and program.cause in text for text in warnings] == [True] * (program.way == "whole")
