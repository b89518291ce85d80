"""Losses that get the global batch, on ranks that each have the user's own model."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

from tests.mpi.bodies import bodies_test
from tests.support import unjoinable
from tests.support.batch_losses import SAMPLES, Centred, assert_same_model, build, cox, dice, fit, train_plainly
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=90, others=())


@pytest.mark.parametrize("transport", ["auto", "mpi"])
@pytest.mark.parametrize("layer", ["none", "centred"])
def body_a_loss_that_reads_weights_is_that_of_one_process(comm, transport, layer):
    model, plain = (build(Centred if layer == "centred" else nn.Identity) for _ in range(2))

    def penalised(net):
        return lambda output, labels: cox(output, labels) + net[0].weight.square().sum() / len(output)

    fit(comm, model, loss=penalised(model), transport=transport, batch_shares=[3, 1, 2], log_every=1)
    train_plainly(plain, penalised(plain))
    assert_same_model(model, plain)


class Stashing(nn.Sequential):
    def forward(self, x):
        self.hidden = self[0](x)
        return self[3](self.hidden.tanh())


STASHES = {
    "rows": lambda output, labels, hidden: F.cross_entropy(output + hidden[:, :3], labels),
    "sum": lambda output, labels, hidden: F.cross_entropy(output, labels) + hidden.square().sum() / len(output),
    "mean": lambda output, labels, hidden: dice(output, labels) + hidden.square().mean(),
}


@pytest.mark.parametrize("name", list(STASHES))
def body_a_loss_may_read_what_forward_has_left_on_the_model(comm, name):
    model, plain = Stashing(*build()), Stashing(*build())
    fit(comm, model, loss=lambda output, labels: STASHES[name](output, labels, model.hidden))
    train_plainly(plain, lambda output, labels: STASHES[name](output, labels, plain.hidden))
    assert_same_model(model, plain)


class Wide(nn.Sequential):
    def forward(self, x):
        return super().forward(x)[:, :, None] * torch.linspace(0, 1, 20_000, dtype=x.dtype)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_outputs_of_several_mib_are_gathered(comm, transport):
    def loss(output, labels):
        return dice(output.mean(2), labels)

    model, plain = Wide(*build()), Wide(*build())
    fit(comm, model, loss=loss, transport=transport, epochs=1)
    train_plainly(plain, loss, epochs=1)
    assert_same_model(model, plain)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("batch", [10, "all"])
def body_a_run_of_one_process_is_resumed_on_all(comm, batch):
    model, plain = build(), build()
    options = {"loss": dice, "batch": batch, "split_batches": batch != "all", "mode": "allreduce"}
    alone = comm.Split(comm.rank)
    with shared_folder(comm) as folder:
        if comm.rank == 0:
            fit(alone, build(), epochs=1, checkpoint=folder, **options)
        comm.Barrier()
        assert fit(comm, model, restore=folder, **options)["restored"]
    train_plainly(plain, dice, DataLoader(SAMPLES, 33 if batch == "all" else batch))
    assert_same_model(model, plain)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
@pytest.mark.parametrize("name", list(unjoinable.CASES))
def body_a_later_batch_that_cannot_be_joined_is_computed_whole(comm, name, transport):
    unjoinable.assert_exact(comm, name, transport=transport)
