"""A sampler object gives the points of Optuna's own study."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder

optuna = pytest.importorskip("optuna")

test = bodies_test(ranks=(1, 3), seconds=120, others=())

SPACE = {"lr": (0.01, 0.5)}
TRIALS = 6
ARGUMENTS = {
    "TPESampler": {"n_startup_trials": 2},
    "GridSampler": {"search_space": {"lr": [0.02, 0.05, 0.1, 0.2, 0.3, 0.4]}},
}


def make_sampler(name):
    return getattr(optuna.samplers, name)(seed=5, **ARGUMENTS[name])


def objective(trial):
    return (trial.suggest_float("lr", *SPACE["lr"]) - 0.2) ** 2


def search_by_optuna(name, function, trials):
    study = optuna.create_study(sampler=make_sampler(name))
    study.optimize(function, trials)
    return [trial.params["lr"] for trial in study.trials]


@pytest.mark.parametrize("name", list(ARGUMENTS))
def body_a_search_of_a_function_resumes_with_the_points_of_optuna(comm, name):
    with shared_folder(comm) as folder:
        options = {"comm": comm, "block_size": 2, "checkpoint": folder, "opt_restore": True, "verbose": False}
        nnlo.search(objective, SPACE, trials=3, optuna_sampler=make_sampler(name), **options)
        result = nnlo.search(objective, SPACE, trials=TRIALS, optuna_sampler=make_sampler(name), **options)
    assert [trial["lr"] for trial in result.trials] == search_by_optuna(name, objective, TRIALS)


@pytest.mark.sampled(1)
def body_a_search_of_fit_resumes_with_the_points_of_optuna(comm):
    data = torch.ones(8, 2), torch.ones(8, 1)
    with shared_folder(comm) as folder:
        options = {"comm": comm, "loss": "mse", "epochs": 1, "output": folder, "opt_restore": True, "verbose": False}
        for trials in (2, 4):
            options |= {"trials": trials, "optuna_sampler": make_sampler("TPESampler")}
            result = nnlo.search(lambda: nn.Linear(2, 1), SPACE, data, data, **options)

    def repeat(trial):
        trial.suggest_float("lr", *SPACE["lr"])
        return result.trials[trial.number]["value"]

    assert [trial["lr"] for trial in result.trials] == search_by_optuna("TPESampler", repeat, 4)


def body_a_class_is_refused(comm):
    with pytest.raises(OptionsError, match="optuna_sampler must be one of tpe, cmaes, nsga2, or an object"):
        nnlo.search(objective, SPACE, comm=comm, optuna_sampler=type(make_sampler("TPESampler")))
