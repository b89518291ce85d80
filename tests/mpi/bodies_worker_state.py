"""Rank 0 gets the first worker's extra state and new buffers over MPI, whatever that worker is waiting for."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn

from nnlo.comm import tags
from nnlo.comm.mpi.transport import MpiTransport
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.stateful import FLIPPED, LAYERS, InAttribute, InExtraState, InLateConstants, build, fit, score

test = bodies_test(ranks=(5,), seconds=120, others=(), sampled=True)

LAYOUTS = {
    "shared memory": {"mode": "downpour"},
    "barrier": {"mode": "downpour", "synchronous": True},
    "messages": {"mode": "downpour", "transport": "mpi"},
    "easgd": {"mode": "easgd"},
    "gem": {"mode": "gem", "transport": "mpi"},
    "pipeline": {"mode": "downpour", "pipeline": True},
    "aggregators": {"mode": "downpour", "n_masters": 2},
    "servers": {"mode": "downpour", "n_servers": 2},
    "teams": {"mode": "downpour", "n_processes": 2},
    "votes": {"mode": "sign", "exchange": "server"},
    "local": {"mode": "local"},
    "gossip": {"mode": "dsgd"},
    "shared validation": {"mode": "allreduce", "share_validation": True},
    "split batches": {"split_batches": True, "share_validation": True},
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layout", list(LAYOUTS))
def body_every_rank_gets_the_model_of_the_best_validation(comm, layout):
    for layer in LAYERS:
        model = build(layer)
        history = fit(model, FLIPPED, restore_best_weights=True, comm=comm, **LAYOUTS[layout])
        assert score(model, FLIPPED) == pytest.approx(history["best_weights"]["value"], rel=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("layout", ["barrier", "shared validation", "split batches"])
def body_the_last_validation_scores_the_weights_of_an_undisturbed_training(comm, layout):
    model, plain = build(InExtraState), build(InAttribute)
    history = fit(model, comm=comm, **LAYOUTS[layout])
    fit(plain, comm=comm, **LAYOUTS[layout])
    assert torch.equal(model[1].weight, plain[1].weight)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(score(model), rel=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options", [{}, {"share_validation": True}, {"transport": "mpi"}], ids=["default", "shared", "mpi"]
)
def body_validation_follows_constants_that_change_late(comm, options):
    alone = build(InLateConstants)
    fit(alone, comm=comm.Split(comm.rank))
    history = fit(build(InLateConstants), comm=comm, **options)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(score(alone), rel=1e-4)


@pytest.mark.sweep
@pytest.mark.parametrize(("start", "drift"), [(5, 0.05), (50, -0.3)])  # before and after the best validation
@pytest.mark.parametrize("options", [{}, {"transport": "mpi"}], ids=["default", "mpi"])
def body_the_best_weights_have_the_constants_of_their_validation(comm, options, start, drift):
    unbroken = build(partial(InLateConstants, start, drift))
    fit(unbroken, FLIPPED, 4, comm=comm, **options)
    with shared_folder(comm) as folder:
        options = {**options, "restore_best_weights": True, "checkpoint": folder, "restore": "auto"}
        for epochs in (3, 4):
            model = build(partial(InLateConstants, start, drift))
            history = fit(model, FLIPPED, epochs, comm=comm, **options)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(score(unbroken, FLIPPED), rel=1e-4)
    best = history["best_weights"]
    assert best["epoch"] < 3
    assert score(model, FLIPPED) == pytest.approx(best["value"], rel=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_a_worker_answers_while_it_sends_a_checkpoint(comm, transport):
    """The state has several chunks, so its send lasts until rank 0 has passed any sync point before the checkpoint."""

    class Large(InExtraState):
        def get_extra_state(self):
            return {"mean": self.mean, "bank": torch.full((200_000,), self.mean)}

    model = build(Large)
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "validate_every": 2, "transport": transport}
        history = fit(model, epochs=1, mode="downpour", checkpoint_interval=1, comm=comm, **options)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(score(model), rel=1e-5)


def body_a_record_fits_a_model_with_and_without_the_state(comm):
    recorded, replayed = build(InAttribute), build(InExtraState)
    with shared_folder(comm) as folder:
        fit(recorded, mode="downpour", record=folder / "record", comm=comm)
        fit(replayed, mode="downpour", replay=folder / "record", comm=comm)
    assert torch.equal(recorded[1].weight, replayed[1].weight)


def body_a_plain_model_sends_no_state(comm):
    opened = []
    open_channel = MpiTransport.channel

    def channel(transport, peer, tag, nbytes):
        opened.append(tag)
        return open_channel(transport, peer, tag, nbytes)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MpiTransport, "channel", channel)
        fit(build(lambda: nn.BatchNorm1d(8)), mode="downpour", comm=comm)
        assert tags.WORKER_STATE not in opened
        fit(build(InExtraState), mode="downpour", comm=comm)
    assert (tags.WORKER_STATE in opened) == (comm.rank < 2)
