"""A custom loop with early stopping ends with the weights that it has scored best, on every rank and in its files."""

import copy
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from tests.mpi.bodies import bodies_test
from tests.support.loops import (
    Alone,
    assert_alike_on_all,
    assert_close,
    assert_same,
    batches,
    cycle,
    momentum_sgd,
    network,
    running,
    take_step,
)
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, sampled=True)

SCORES = [3.0, 1.0, 2.0, 2.5, 2.2, 0.5]
BEST = 1


def train_with_average(run, epochs):
    """Train two models and their moving average; return their states after each epoch, and the final state."""
    body, head = network(nn.BatchNorm1d(8, affine=False)), nn.Linear(3, 3).requires_grad_(False)
    model = nn.Sequential(body, head)
    average = AveragedModel(body)
    *_, optimizer, loader = run.prepare(body, head, average, momentum_sgd(model), batches(8))
    everything = nn.ModuleList([model, average])
    states = []
    for epoch in run.epochs(epochs):
        head.requires_grad_(epoch > BEST)
        for batch in loader:
            take_step(run, model, optimizer, batch)
        average.update_parameters(body)
        states.append(copy.deepcopy(everything.state_dict()))
        if not isinstance(run, Alone):
            run.log(val_loss=SCORES[epoch])
    return states, everything.state_dict()


@pytest.mark.parametrize("restores", [None, False])
def body_all_models_end_as_in_a_plain_loop(comm, restores):
    expected, _ = train_with_average(Alone(), 4)
    with running(comm, split_batches=True, early_stopping="val_loss,<,2", restore_best_weights=restores) as run:
        states, final = train_with_average(run, 6)
        assert len(states) == 4
        assert_close(final, expected[-1 if restores is False else BEST])


@pytest.mark.sweep
def body_a_finished_run_has_its_best_and_goes_on_from_its_last_weights(comm):
    expected, _ = train_with_average(Alone(), 6)
    with shared_folder(comm) as folder:
        options = {"split_batches": True, "early_stopping": "val_loss,<,9", "checkpoint": folder, "restore": "auto"}
        for epochs, trained, best in [(3, 3, BEST), (3, 0, BEST), (5, 2, BEST), (6, 1, 5)]:
            with running(comm, **options) as run:
                states, final = train_with_average(run, epochs)
                assert_close(states, expected[epochs - trained : epochs])
                assert_close(final, expected[best])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "dsgd", "downpour", "easgd"])
def body_the_validated_weights_are_in_the_model_and_its_file(comm, mode):
    with shared_folder(comm) as folder:
        options = {"output": folder, "checkpoint": folder / "checkpoints", "restore": "auto"}
        states = []
        for _ in range(2):  # the second run finds the first finished
            with running(comm, mode=mode, early_stopping="val_loss,<,2", **options) as run:
                model = network(nn.BatchNorm1d(8))
                model, optimizer, loader = run.prepare(model, momentum_sgd(model), batches(4, 46))
                for epoch in run.epochs(6):
                    for batch in loader:
                        take_step(run, model, optimizer, batch)
                    with run.centre():
                        states.append(copy.deepcopy(model.state_dict()))
                    run.log(val_loss=SCORES[epoch])
                assert len(states) == 4
                assert_same(model.state_dict(), states[BEST])
                (path,) = folder.glob("*_weights.pt")
                assert_same(torch.load(path), states[BEST])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "easgd"])
def body_steps_end_with_the_best_validation(comm, mode):
    with running(comm, mode=mode, restore_best_weights=True) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, momentum_sgd(model), batches(4, 48))
        stream = cycle(loader)
        states = []
        for step in run.steps(14):
            take_step(run, model, optimizer, next(stream))
            if step % 3 == 2:
                with run.centre():
                    states.append(copy.deepcopy(model.state_dict()))
                run.log(val_loss=SCORES[step // 3])
        assert_same(model.state_dict(), states[BEST])
        assert_alike_on_all(run, model.state_dict())


def validate_first(run, logging_worker=None):
    """Validate at the top of every third step; return the model, and its state at each validation."""
    model = network(nn.BatchNorm1d(8))
    optimizer = momentum_sgd(model)
    model, optimizer, loader = run.prepare(model, optimizer, batches(6, 48))
    stream = cycle(loader)
    states = []
    for step in run.steps(14):
        if step % 3 == 0:
            with nullcontext() if isinstance(run, Alone) else run.centre():
                states.append(copy.deepcopy(model.state_dict()))
            if not isinstance(run, Alone) and logging_worker in (None, run.worker):
                run.log(val_loss=SCORES[step // 3])
        take_step(run, model, optimizer, next(stream))
    return model, states


def body_a_loop_that_validates_first_has_the_best_weights_of_a_plain_loop(comm):
    _, expected = validate_first(Alone())
    with running(comm, split_batches=True, early_stopping="val_loss,<,2") as run:
        model, states = validate_first(run, logging_worker=0)
        assert len(states) == 4
        assert_close(model.state_dict(), expected[BEST])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "dsgd", "downpour", "easgd"])
def body_a_loop_that_validates_first_ends_with_the_scored_weights(comm, mode):
    options = {"mode": mode, "restore_best_weights": True, "save_best": "val_loss"}
    with shared_folder(comm) as folder, running(comm, output=folder, **options) as run:
        model, states = validate_first(run)
        assert_alike_on_all(run, model.state_dict())
        if run.is_main:
            assert_same(model.state_dict(), states[BEST])
            (path,) = folder.glob("*_best.pt")
            assert_same(torch.load(path), states[BEST])
