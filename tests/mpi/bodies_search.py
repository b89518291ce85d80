"""`nnlo.search` on a dispatcher and blocks."""

from __future__ import annotations

import itertools
import time
from unittest import mock

import pytest
import torch

import nnlo
from nnlo.comm.virtual.local import LocalWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.optimize.training import callbacks
from nnlo.runtime import watchdog
from tests.mpi.bodies import bodies_test
from tests.support.search_calls import OVERFITTING, TRAIN, VAL, build, check_best_model, column

test = bodies_test(ranks=(3,), seconds=90, others=())

GRID = {"hyper_opt": "grid", "verbose": False}
BY_BEST_EPOCH = {**GRID, **OVERFITTING, "rank_by": "best"}
TRIAL_SECONDS = 60


def body_every_rank_gets_the_weights_of_the_best_epoch(comm):
    result = nnlo.search(build, {"width": [32, 2]}, TRAIN, VAL, pruner="hyperband", comm=comm, **BY_BEST_EPOCH)
    check_best_model(result)
    assert comm.allgather(result.trials) == [result.trials] * comm.size


def body_fit_repeats_a_trial_on_the_ranks_of_its_block(comm):
    def build_seeded():
        torch.manual_seed(comm.rank)
        return torch.nn.Sequential(torch.nn.LazyLinear(8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 4))

    x = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
    data = x, x.argmax(1)
    options = {"train_split": 0.75, "batch": 12, "epochs": 1, "split_batches": True, "verbose": False}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(7)
        result = nnlo.search(build_seeded, {"lr": [0.1]}, data, trials=1, comm=comm, **options)
        block = comm.Split(min(comm.rank, 1))
        history = nnlo.fit(build_seeded(), data, comm=block, **result.best_params, **options)
        block.Free()
    assert comm.bcast(history["epochs"][-1]["val_loss"], root=1) == result.best_value


def body_every_rank_gets_the_models_of_the_front(comm):
    options = {"objectives": ["val_loss", "parameters"], "epochs": 1, "lr": 0.03, "batch": 10, **GRID}
    result = nnlo.search(build, {"width": [32, 1]}, TRAIN, VAL, comm=comm, **options)
    weights = [result.load_model(row)[0].weight.tolist() for row in result.best_trials]
    assert list(map(len, weights)) == [32, 1]
    assert comm.allgather(weights) == [weights] * comm.size


def body_every_rank_gets_the_same_weights_of_a_cross_validation(comm):
    result = nnlo.search(build, {"width": [4]}, TRAIN, n_fold=2, comm=comm, **BY_BEST_EPOCH)
    assert len(set(comm.allgather(result.best_model[0].weight.sum().item()))) == 1


def body_a_search_frees_the_communicators_of_its_trials(comm):
    from nnlo.comm.mpi.trial_world import TrialWorld  # which loads MPI

    worlds = []
    create = TrialWorld.__init__

    def note(world, block):
        create(world, block)
        worlds.append(world)

    with mock.patch.object(TrialWorld, "__init__", note):
        nnlo.search(build, {"width": [4]}, TRAIN, VAL, epochs=1, comm=comm, **GRID)
    assert comm.allreduce(len(worlds)) == 4
    assert not any(world._control or world._setup_transport.comm for world in worlds)


def body_a_batch_that_the_model_takes_sets_the_training_too(comm):
    taken = nnlo.search(lambda batch: build(), {"batch": [7]}, TRAIN, VAL, epochs=1, comm=comm, **GRID)
    given = nnlo.search(build, {"width": [32]}, TRAIN, VAL, batch=7, epochs=1, comm=comm, **GRID)
    assert taken.best_value == given.best_value


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", ["split", "folds", "server"])
def body_each_rank_trains_a_trial_as_one_process_does(comm, options):
    given = {
        "split": {"split_batches": True},
        "folds": {"split_batches": True, "n_fold": 2},
        "server": {"mode": "downpour"},
    }[options]
    data = (TRAIN,) if options == "folds" else (TRAIN, VAL)
    given |= {"epochs": 2, "batch": 20, "costs": {"rank": lambda model: comm.rank}, **GRID}
    together = nnlo.search(build, {"width": [4, -1, 8]}, *data, block_size=1, comm=comm, **given)
    alone = nnlo.search(build, {"width": [4, -1, 8]}, *data, comm=LocalWorld(2), **given)
    assert column(together, "status") == ["done", "failed", "done"]
    assert column(together, "value")[::2] == column(alone, "value")[::2]
    assert torch.equal(together.best_model[0].weight, alone.best_model[0].weight)
    assert set(column(together, "rank")[::2]) <= {1, 2}


def body_every_rank_refuses_a_misspelt_parameter(comm):
    with pytest.raises(OptionsError, match="the search space has widht"):
        nnlo.search(build, {"widht": [4]}, TRAIN, VAL, comm=comm, **BY_BEST_EPOCH)


def body_every_rank_gets_the_result_of_a_search_that_gives_up(comm):
    with pytest.raises(TrainingError, match="in a row failed") as caught:
        nnlo.search(build, {"width": [4, -1, 8]}, TRAIN, VAL, epochs=1, max_failures=0, comm=comm, **GRID)
    assert column(caught.value.result, "status") == ["done", "failed"]
    check_best_model(caught.value.result)


def body_the_first_rank_gives_each_kind_of_warning_of_all_ranks_once(comm):
    def objective(trial):
        LOG.warning("trial %d doubts on rank %d", trial.number, comm.rank)
        if trial.comm.rank == trial.comm.size - 1:
            LOG.warning("only the last rank of a block doubts")
        return 0

    for size in (1, comm.size - 1):
        with mock.patch.object(LOG, "callHandlers") as handle:
            nnlo.search(objective, {"x": [1, 2, 3]}, block_size=size, comm=comm, **GRID)
        texts = [call.args[0].getMessage() for call in handle.call_args_list]
        assert sum("doubts" in text for text in texts) == (2 if comm.rank == 0 else 0), texts


def search_three_trials(comm, build_model):
    """Their statuses. The second trial is the faulty one, since the first model is also built before the search."""
    numbers = [0, 1, 2]
    points = [{"number": number} for number in numbers]
    options = {"epochs": 4, "batch": 30, "trial_timeout": TRIAL_SECONDS, "points_to_evaluate": points, **GRID}
    result = nnlo.search(lambda number: build_model(number == 1), {"number": numbers}, TRAIN, VAL, comm=comm, **options)
    assert column(result, "number") == numbers
    return column(result, "status")


def body_a_block_goes_on_after_a_slow_trial(comm):
    """The time limit has a clock that races in the slow trial, and stands still in the others."""

    def build_model(is_faulty):
        clock.side_effect = itertools.count(step=TRIAL_SECONDS + 1 if is_faulty else 0)
        return build()

    with mock.patch.object(callbacks, "running_time") as clock:
        clock.return_value = 0
        assert search_three_trials(comm, build_model) == ["done", "pruned", "done"]


class WatchdogClock:
    """Stands still, except that a hang takes it past the time of the interrupt, but not to the time of the kill."""

    def __init__(self):
        self._now = 0
        self._end = 0

    def read(self):
        self._now = min(self._now + 1, self._end)
        return self._now

    def hang(self):
        self._end += TRIAL_SECONDS + 2 * watchdog.MIN_SECONDS
        time.sleep(1000)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("place", ["build", "batch"])
def body_a_block_goes_on_after_a_trial_that_hangs(comm, place):
    clock = WatchdogClock()
    batches = itertools.count(1)

    def hang_in_third_batch(model, inputs):
        if model.training and next(batches) == 3:
            clock.hang()

    def build_model(is_faulty):
        model = build()
        if is_faulty and place == "batch":
            model.register_forward_pre_hook(hang_in_third_batch)
        elif is_faulty and comm.rank == 1:
            clock.hang()
        return model

    with mock.patch.multiple(watchdog, running_time=clock.read, CHECKS=1000):
        assert search_three_trials(comm, build_model) == ["done", "failed", "done"]
