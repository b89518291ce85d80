"""Any number of ranks trains as one process does."""

from __future__ import annotations

import os
from functools import partial

import pytest
import torch
from torch import nn

import nnlo
from tests.combinations.oracles import wait_for_all
from tests.mpi.bodies import bodies_test
from tests.support import worsening
from tests.support.large_files import CLASSES, small_limits, write_files
from tests.support.rank_files import on_rank_0, shared_folder
from tests.support.split_cases import FIXED, FORMS, Case, WholeBatchCase, assert_same_training, assert_same_weights
from tests.support.torch_losses import LOSSES, check_loss

test = bodies_test(ranks=(5,), seconds=90, sampled=True)

SEEDS = [len(FORMS) + list(FORMS).index(form) for form in ("generator", "processes", "shuffled stream", "large file")]


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", list(range(int(os.environ.get("NNLO_TEST_JOBS", "0")))) or SEEDS)
def body_a_run_is_resumed_on_more_ranks(comm, seed):
    resume_on_more_ranks(comm, Case, seed)


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", list(range(int(os.environ.get("NNLO_TEST_JOBS", "0")))) or [0, 1, 3, 4])
def body_a_run_that_needs_whole_batches_is_resumed_with_shares(comm, seed):
    resume_on_more_ranks(comm, WholeBatchCase, seed, batch_shares=[1, 3, 1, 2, 2])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("chunk_rows", [None, 20])
def body_shards_give_one_order_on_any_ranks(comm, chunk_rows):
    def fit(ranks, shards):
        torch.manual_seed(0)
        model = nn.Linear(8, CLASSES).double()
        nnlo.fit(model, files, batch=50, epochs=1, split_batches=True, shuffle_shards=shards, verbose=False, comm=ranks)
        return model.weight

    alone = comm.Split(comm.rank)
    with shared_folder(comm) as folder, small_limits():
        files = comm.bcast(write_files(folder, [200, 170, 233], chunk_rows) if comm.rank == 0 else None)
        weights = fit(comm, 20)
        torch.testing.assert_close(weights, fit(alone, 20), rtol=0, atol=1e-12)
        assert not torch.allclose(weights, fit(alone, None), rtol=0, atol=1e-9)


def resume_on_more_ranks(comm, make_case, seed, **changes):
    alone = comm.Split(comm.rank)
    is_early = comm.rank < 2 + seed % 2
    early = comm.Split(is_early)
    with shared_folder(comm) as folder:
        case = make_case(seed, folder)
        on_rank_0(comm, case.write_file)
        options = case.interrupt(early, generator_seed=comm.rank) if is_early else None
        wait_for_all(comm)
        resumed = case.fit(comm, transport=("auto", "mpi")[seed % 2], **comm.bcast(options), **changes)
        expected = case.fit(alone)
    assert len(resumed[1]["epochs"][-1]["ranks"]) == comm.size
    assert_same_training(resumed, expected)
    if case.form in FIXED:
        assert_same_weights(resumed[0], case.train_plainly())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_an_extended_run_stops_with_the_epoch_and_the_rates_of_a_plain_loop(comm, transport):
    with shared_folder(comm) as folder:
        options = {"transport": transport, "checkpoint": folder, "restore": "auto", "early_stopping": "val_loss,<,4"}
        options["restore_best_weights"] = False
        worsening.fit(comm, 3, scheduler=worsening.plateau, **options)
        wait_for_all(comm)
        extended = worsening.fit(comm, 9, scheduler=worsening.plateau, **options)
    worsening.assert_like_plain_loop(extended, 5, worsening.plateau)


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("block_size", "transport"), [(2, "auto"), (4, "mpi")])
def body_all_ranks_of_a_block_train_and_outlive_errors(comm, block_size, transport):
    case = Case(0, None)
    loader = FIXED["generator"](case)

    def build(fault):
        model = nn.Linear(4, 3).double()
        model.fault = fault
        return model

    def step(model, batch, workers):
        info = nnlo.get_worker_info()
        if model.training and info.step:
            assert info.num_workers == workers
        place = "validation"
        if model.training:
            place = "last worker" if info.id + 1 == info.num_workers else "other worker"
        # The step 5 begins with a trial, after whose error the first worker would compute all batches.
        if info.epoch and model.fault == place and not (model.training and info.step == 5):
            raise ValueError(place)
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def search(comm, **options):
        torch.manual_seed(0)
        space = {"fault": ["none", "last worker", "validation"], "lr": [0.1, 0.01]}
        options |= {
            "step": partial(step, workers=options.get("block_size", 1)),
            "epochs": 2,
            "hyper_opt": "grid",
            "trials": 6,
            "max_failures": 6,
            "verbose": False,
        }
        result = nnlo.search(build, space, loader, case.load(), split_batches=True, comm=comm, **options)
        assert sorted(trial["status"] for trial in result.trials) == ["done"] * 2 + ["failed"] * 4
        return result.best_model.state_dict()

    weights = search(comm, block_size=block_size, transport=transport)
    assert_same_weights(weights, search(comm.Split(comm.rank)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("micro_batch", [None, 1])
def body_label_smoothing_counts_in_a_part_without_weight(comm, micro_batch):
    check_loss(*LOSSES["CrossEntropyLoss smoothed"], comm=comm, split_batches=True, micro_batch=micro_batch)
