"""Bodies for test_search.py: `nnlo.search` on a dispatcher and blocks."""

from __future__ import annotations

import time
from unittest import mock

import pytest

import nnlo
from nnlo.errors import OptionsError
from nnlo.runtime import watchdog
from tests.support.search_calls import OVERFITTING, TRAIN, VAL, Faulty, build, check_best_model, column


def body_every_rank_gets_the_weights_of_the_best_epoch(comm):
    options = {**OVERFITTING, "rank_by": "best", "hyper_opt": "grid", "verbose": False, "comm": comm}
    result = nnlo.search(build, {"width": [32, 2]}, TRAIN, VAL, pruner="hyperband", **options)
    check_best_model(result)
    assert comm.allgather(result.trials) == [result.trials] * comm.size
    folds = nnlo.search(build, {"width": [4]}, TRAIN, n_fold=2, **options)
    assert len(set(comm.allgather(folds.best_model[0].weight.sum().item()))) == 1
    with pytest.raises(OptionsError, match="the search space has widht"):
        nnlo.search(build, {"widht": [4]}, TRAIN, VAL, **options)


def body_a_block_goes_on_after_trials_that_are_slow_or_hang(comm):
    def build_or_hang(fault):
        if fault == "hangs in build" and comm.rank == 1:
            time.sleep(1000)
        return Faulty(fault)

    space = {"fault": ["slow", "hangs", "hangs in build", None]}
    options = {"epochs": 4, "batch": 30, "trial_timeout": 2, "hyper_opt": "grid", "verbose": False, "comm": comm}
    with mock.patch.object(watchdog, "MIN_SECONDS", 2.0):
        result = nnlo.search(build_or_hang, space, TRAIN, VAL, **options)
    statuses = dict(zip(column(result, "fault"), column(result, "status"), strict=True))
    assert [statuses[fault] for fault in space["fault"]] == ["pruned", "failed", "failed", "done"], result.trials
