"""A custom loop's best weights in one process, and the loops whose validated weights nnlo cannot copy."""

import copy

import pytest
from torch import nn

from nnlo.errors import OptionsError
from tests.support import sharded
from tests.support.loops import assert_same, batches, dataset, network, plain_sgd, running, take_step

STOPPING = {"early_stopping": "val_loss,<,2"}


@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
@pytest.mark.parametrize("loop", ["epochs", "range", "break"])
def test_a_loop_ends_with_its_best_weights(mode, loop):
    with running(mode=mode, **STOPPING) as run:
        model = network(nn.BatchNorm1d(8))
        model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(9))
        states = []
        for epoch in range(6) if loop == "range" else run.epochs(6):
            for batch in loader:
                take_step(run, model, optimizer, batch)
            states.append(copy.deepcopy(model.state_dict()))
            run.log(val_loss=abs(epoch - 1))
            if loop == "break" and epoch == 2:
                break
        assert run.finish()["best_weights"]["epoch"] == 2
    assert_same(model.state_dict(), states[1])


@pytest.mark.parametrize(
    ("mode", "before_step", "fault"),
    [
        ("allreduce", lambda run: run.log(val_loss=1), "trains on after its validation"),
        ("allreduce", lambda run: run.prepare(network()), "prepared after the training has begun"),
        ("downpour", lambda run: None, "the server's weights are ahead"),
    ],
)
def test_a_loop_whose_validated_weights_cannot_be_copied_has_to_ask_for_the_last(mode, before_step, fault):
    def script(**options):
        with running(mode=mode, **STOPPING, **options) as run:
            model = network()
            model, optimizer = run.prepare(model, plain_sgd(model))
            for _ in run.steps(2):
                before_step(run)
                take_step(run, model, optimizer, dataset(8)[:])
            return run.finish()

    with pytest.raises(OptionsError, match=f"{fault}.*restore_best_weights=False"):
        script()
    assert "best_weights" not in script(restore_best_weights=False)


@pytest.mark.slow
def test_a_sharded_model_has_to_ask_for_the_last_weights():
    with (
        pytest.raises(OptionsError, match=r"is sharded.*restore_best_weights=False"),
        sharded.running(**STOPPING) as run,
    ):
        sharded.train(run, "fsdp")
