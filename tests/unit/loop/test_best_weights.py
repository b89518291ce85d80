"""A custom loop's best weights in one process are those that it has scored, or the loop is refused."""

import copy
import sys

import pytest
import torch
from torch import nn

from nnlo.errors import OptionsError
from tests.support import sharded
from tests.support.loops import (
    assert_same,
    batches,
    cycle,
    dataset,
    momentum_sgd,
    network,
    plain_sgd,
    running,
    take_step,
    warnings_of_nnlo,
)

STOPPING = {"early_stopping": "val_loss,<,2"}
SCORES = [3.0, 1.0, 2.0, 2.5]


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


class Counting(nn.Module):
    """Has extra state that changes in each step."""

    calls = 0

    def forward(self, features):
        self.calls += self.training
        return features

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, state):
        self.calls = state


def validate_first(run, loop, exit_at=None):
    """Validate before every fifth step, in each kind of loop; return the model, and its state at each validation."""
    model = network(nn.BatchNorm1d(8), Counting())
    model, optimizer, loader = run.prepare(model, momentum_sgd(model), batches(9))
    states = {}

    def validate(number):
        states[number] = copy.deepcopy(model.state_dict())
        run.log(val_loss=SCORES[number])

    if loop == "steps":
        for step, batch in zip(run.steps(20), cycle(loader), strict=False):
            if step % 5 == 0:
                validate(step // 5)
            take_step(run, model, optimizer, batch)
        return model, states
    for epoch in range(4) if loop == "range" else run.epochs(4):
        if loop == "epochs":
            validate(epoch)
        for index, batch in enumerate(loader):
            if loop == "range" and index == 0:
                validate(epoch)
            if run.step == exit_at:
                sys.exit(85)
            take_step(run, model, optimizer, batch)
    return model, states


def read_best(folder):
    (path,) = folder.glob("*_best.pt")
    return torch.load(path)


@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
@pytest.mark.parametrize("loop", ["steps", "epochs", "range"])
def test_a_loop_that_validates_first_ends_with_the_weights_that_it_has_scored(mode, loop, tmp_path):
    options = {"early_stopping": "val_loss,<,9", "save_best": "val_loss", "output": tmp_path}
    with warnings_of_nnlo() as warnings, running(mode=mode, **options) as run:
        model, states = validate_first(run, loop)
    assert_same(model.state_dict(), states[1])
    assert_same(read_best(tmp_path), states[1])
    assert warnings == []


@pytest.mark.parametrize("loop", ["steps", "epochs", "range"])
def test_saving_the_scored_weights_does_not_change_the_training(loop, tmp_path):
    with running() as run:
        expected, _ = validate_first(run, loop)
    with running(save_best="val_loss", output=tmp_path) as run:
        model, _ = validate_first(run, loop)
    assert_same(model.state_dict(), expected.state_dict())


def test_a_checkpoint_within_the_epoch_has_the_scored_weights(tmp_path):
    with running() as run:
        _, states = validate_first(run, "epochs")
    options = {"restore_best_weights": True, "checkpoint": tmp_path, "restore": "auto"}
    with running(**options) as run:
        validate_first(run, "epochs", exit_at=7)
    with running(**options) as run:
        model, resumed = validate_first(run, "epochs")
    assert list(resumed) == [1, 2, 3]
    assert_same(model.state_dict(), states[1])


def test_a_score_before_the_first_step_keeps_the_first_weights():
    with running(restore_best_weights=True) as run:
        model = network()
        first = copy.deepcopy(model.state_dict())
        model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(9))
        for epoch in range(2):
            for index, batch in enumerate(loader):
                if index == 0:
                    run.log(val_loss=epoch)
                take_step(run, model, optimizer, batch)
    assert_same(model.state_dict(), first)


def test_each_metric_has_the_weights_of_its_own_log(tmp_path):
    with running(save_best="val_loss", output=tmp_path) as run:
        model = network()
        first = copy.deepcopy(model.state_dict())
        model, optimizer = run.prepare(model, plain_sgd(model))
        for _ in run.steps(1):
            run.log(val_loss=1)
            take_step(run, model, optimizer, dataset(8)[:])
            run.log(val_other=1)
    assert_same(read_best(tmp_path), first)


@pytest.mark.parametrize("loop", ["steps", "epochs", "range"])
def test_no_checkpoint_is_kept_as_the_best_that_lacks_the_scored_weights(loop, tmp_path):
    with (
        pytest.raises(OptionsError, match=r"keep_best.*trains on after it has logged val_loss.*save_best"),
        running(keep_best="val_loss", checkpoint=tmp_path) as run,
    ):
        validate_first(run, loop)
    assert not (tmp_path / "best").exists()


@pytest.mark.parametrize("loop", ["epochs", "range"])
def test_a_loop_that_validates_last_may_keep_its_best_checkpoint(loop, tmp_path):
    with running(keep_best="val_loss", checkpoint=tmp_path) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(9))
        for epoch in range(3) if loop == "range" else run.epochs(3):
            for batch in loader:
                take_step(run, model, optimizer, batch)
            run.log(val_loss=SCORES[epoch])
        assert [entry["val_loss"] for entry in run.finish()["epochs"]] == SCORES[:3]


def test_a_model_that_is_prepared_late_has_to_ask_for_the_last_weights():
    def script(**options):
        with running(**STOPPING, **options) as run:
            model = network()
            model, optimizer = run.prepare(model, plain_sgd(model))
            for _ in run.steps(2):
                run.prepare(network())
                take_step(run, model, optimizer, dataset(8)[:])
            return run.finish()

    with pytest.raises(OptionsError, match=r"prepared after the training has begun.*restore_best_weights=False"):
        script()
    assert "best_weights" not in script(restore_best_weights=False)


@pytest.mark.slow
def test_a_sharded_model_has_to_ask_for_the_last_weights():
    with (
        pytest.raises(OptionsError, match=r"is sharded.*restore_best_weights=False"),
        sharded.running(**STOPPING) as run,
    ):
        sharded.train(run, "fsdp")
