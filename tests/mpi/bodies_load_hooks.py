"""Every rank that holds the model runs its load hooks, and has current pruned weights after loading."""

from __future__ import annotations

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.load_hooks import Forgetting, Noting, RebuildingNorm, calibrated, quantised
from tests.support.loops import assert_close, assert_same, batches, classify, dataset, plain_sgd, running
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, others=())

LAYOUTS = {
    "peers": {"split_batches": True},
    "server": {"mode": "downpour", "synchronous": True},
    "aggregator": {"mode": "downpour", "n_masters": 2},
    "team": {"mode": "downpour", "n_processes": 2},
    "easgd": {"mode": "easgd"},
    "gossip": {"mode": "dsgd"},
}


def fit(comm, model, epochs, **options):
    options = {"optimizer": "sgd", "lr": 0.1, "batch": 6, "verbose": False, **options}
    nnlo.fit(model, dataset(48).tensors[:2], epochs=epochs, comm=comm, **options)
    return model


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layout", list(LAYOUTS))
def body_a_resumed_fit_runs_the_hooks_with_the_saved_weights(comm, layout):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "restore": "auto", **LAYOUTS[layout]}
        first = fit(comm, Noting(), 1, **options)
        finished = fit(comm, Noting(), 1, **options)
        extended = fit(comm, Noting(), 2, **options)
    assert finished.is_pruned_weight_current()
    assert_close(torch.tensor(finished.loaded), first[0].weight_orig[None])
    assert_close(torch.tensor(extended.loaded), first[0].weight_orig[None])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layout", ["peers", "server", "easgd"])
def body_a_quantiser_goes_on_estimating_as_in_an_unbroken_run(comm, layout):
    """Its load hook would end the estimation, but the checkpoint has its count of steps."""
    options = LAYOUTS[layout] | ({} if layout == "peers" else {"synchronous": True})
    unbroken = fit(comm, quantised(100), 2, **options)
    with shared_folder(comm) as folder:
        for epochs in (1, 2):
            resumed = fit(comm, quantised(100), epochs, checkpoint=folder, restore="auto", **options)
    assert 0 < resumed[1][0].seen == unbroken[1][0].seen < 100
    assert_close(resumed.state_dict(), unbroken.state_dict())


def body_several_servers_resume(comm):
    options = {"mode": "downpour", "n_servers": 2}
    with shared_folder(comm) as folder:
        fit(comm, Noting(), 1, checkpoint=folder, **options)
        resumed = fit(comm, Noting(), 2, checkpoint=folder, restore="auto", **options)
    assert_close(resumed.state_dict(), fit(comm, Noting(), 2, **options).state_dict())


def body_the_best_weights_run_the_hooks(comm):
    x, y = dataset(48).tensors[:2]
    model = fit(comm, Noting(), 3, val_data=(x, (y + 1) % 3), restore_best_weights=True, split_batches=True)
    assert model.loaded[-1] == model[0].weight_orig.tolist()
    assert model.is_pruned_weight_current()


def body_a_finished_run_has_its_changing_buffers_on_all_ranks(comm):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "restore": "auto", "split_batches": True, "sync_batchnorm": True}
        first = fit(comm, Forgetting(), 1, **options)
        assert_close(fit(comm, Forgetting(), 1, **options).mean, first.mean)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("build", [calibrated, quantised, RebuildingNorm])
def body_a_resumed_loop_is_the_unbroken_one(comm, build):
    def train(epochs, **options):
        model = build()
        with running(comm, split_batches=True, sync_batchnorm=True, **options) as run:
            model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(15))
            for _ in run.epochs(epochs):
                for batch in loader:
                    optimizer.zero_grad()
                    run.backward(classify(model, batch))
                    optimizer.step()
        return model.state_dict()

    with shared_folder(comm) as folder:
        train(1, checkpoint=folder)
        assert_same(train(2, checkpoint=folder, restore="auto"), train(2))
