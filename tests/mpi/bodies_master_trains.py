"""Two ranks with --master-trains are three ranks without it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import patch

import pytest
import torch
from torch import nn

import nnlo
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.roles.compute import reducers
from nnlo.runtime.watchdog import Watchdog
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Built, labelled, same_bits
from tests.support.rank_files import shared_folder

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(3,), seconds=60, sampled=True)

DATA = labelled(105)
VAL = labelled(200, seed=1)


class Merging(nn.Linear):
    """Changes its weight in eval mode, as adapters that merge themselves do."""

    def forward(self, x):
        if not self.training:
            self.weight.data.add_(1).sub_(1)
        return super().forward(x)


SETTINGS = [
    {"mode": "allreduce", "compress": "topk"},
    {"mode": "allreduce", "transport": "mpi", "ema": 0.9},
    {"mode": "local", "sync_every": 3, "timeline": True},
    {"mode": "vote", "exchange": "collective"},
    {"mode": "local", "sync_every": 2, "callbacks": [], "last_layer": Merging},
    {"mode": "dsgd"},
    {"mode": "choco", "transport": "mpi"},
]


class Drawing(nnlo.Callback):
    """Must not disturb the dropout of the worker whose process it runs in."""

    def on_epoch_end(self, epoch, logs):
        torch.rand(3)


def fit(comm, last_layer=nn.Linear, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(DATA[0].shape[1], 8), nn.BatchNorm1d(8), nn.Dropout(0.3), last_layer(8, 4))
    with shared_folder(comm) as output:
        given = {"epochs": 2, "batch": 10, "seed": 3, "callbacks": [Drawing()], "output": output, **options}
        history = nnlo.fit(model, DATA, VAL, comm=comm, verbose=False, **given)
    return model.state_dict(), [entry["val_loss"] for entry in history["epochs"]]


def on_two_ranks(comm, **options):
    """The result of the first two ranks, on all."""
    pair = comm.Split(int(comm.rank < 2))
    result = fit(pair, master_trains=True, **options) if comm.rank < 2 else None
    pair.Free()
    return comm.bcast(result)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", SETTINGS)
def body_the_bits_are_those_of_one_rank_more(comm: MPI.Intracomm, options) -> None:
    weights, losses = fit(comm, **options)
    own_weights, own_losses = on_two_ranks(comm, **options)
    assert same_bits(own_weights, weights)
    assert own_losses == pytest.approx(losses, rel=1e-6)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"mode": "allreduce", "collective_backend": "torch"}, {"mode": "dsgd"}])
def body_checkpoints_move_between_the_two(comm: MPI.Intracomm, options) -> None:
    whole, _ = fit(comm, epochs=3, **options)
    with shared_folder(comm) as folder:
        options = options | {"checkpoint": folder, "restore": "auto"}
        on_two_ranks(comm, epochs=1, **options)
        fit(comm, epochs=2, **options)
        assert same_bits(on_two_ranks(comm, epochs=3, **options)[0], whole)


def body_a_checkpoint_has_the_weights_of_its_round(comm: MPI.Intracomm) -> None:
    """The first worker could take local steps while rank 0 waits for the others' states."""
    options = {"mode": "local", "sync_every": 2, "master_trains": True, "callbacks": []}
    with shared_folder(comm) as folder:
        whole, _ = fit(comm, checkpoint=folder, checkpoint_interval=1, **options)
        first = min(Path(folder).glob("*/manifest.json")).parent
        assert same_bits(fit(comm, restore=first, **options)[0], whole)


def body_rank_zero_validates_the_memory_that_it_trains(comm: MPI.Intracomm) -> None:
    addresses = {}

    class Noting(nn.Linear):
        def forward(self, x):
            addresses[self.training] = self.weight.data_ptr()
            return super().forward(x)

    fit(comm, Noting, mode="allreduce", master_trains=True, callbacks=[])
    assert comm.bcast(addresses.get(False) == addresses[True])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_long_vectors_travel_in_pieces(comm: MPI.Intracomm, transport) -> None:
    def wide_layers(inputs, outputs):
        torch.manual_seed(comm.rank)
        return nn.Sequential(nn.Linear(inputs, 12_000), nn.Linear(12_000, outputs))

    options = {"last_layer": wide_layers, "mode": "local", "epochs": 1, "transport": transport}
    whole, _ = on_two_ranks(comm, **options)
    with patch.object(reducers, "PIECE_BYTES", 50_000):
        assert same_bits(on_two_ranks(comm, **options)[0], whole)


def body_a_parameter_server_is_refused(comm: MPI.Intracomm) -> None:
    with pytest.raises(OptionsError, match="`master_trains`: in mode='downpour', rank 0 is a parameter server"):
        fit(comm, mode="downpour", master_trains=True)


def body_a_bad_update_names_the_launchers_rank(comm: MPI.Intracomm) -> None:
    class Diverging(nn.Linear):
        def forward(self, x):
            return super().forward(x) * (torch.nan if comm.rank == 1 else 1.0)

    with pytest.raises(TrainingError, match="the last from rank 1:"):
        fit(comm, Diverging, mode="allreduce", master_trains=True, max_bad_updates=1)


def body_a_stall_would_name_the_launchers_rank(comm: MPI.Intracomm) -> None:
    names = set()

    class Noting(nn.Linear):
        def forward(self, x):
            names.add(Watchdog.current.name.partition(" on ")[0])
            return super().forward(x)

    fit(comm, Noting, mode="allreduce", master_trains=True, stall_timeout=600)
    assert names == {f"rank {comm.rank}"}


@pytest.mark.parametrize("master_trains", [False, True])
def body_errors_of_the_set_up_name_the_launchers_ranks(comm: MPI.Intracomm, master_trains) -> None:
    backwards = comm.Split(0, -comm.rank)
    options = {"comm": backwards, "mode": "allreduce", "master_trains": master_trains, "verbose": False}
    with pytest.raises(OptionsError, match="rank 0 built a different model than rank 2"):
        nnlo.fit(nn.Linear(8, 4, bias=comm.rank > 0), DATA, **options)
    with pytest.raises(DataError, match="rank 0 has other samples than rank 2"):
        nnlo.fit(nn.Linear(8, 4), DATA if comm.rank else VAL, **options)
    backwards.Free()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def body_warnings_of_all_ranks_outlast_a_resume(comm: MPI.Intracomm, mode: str) -> None:
    steps = []

    def step(model, batch):
        steps.append(None)
        if len(steps) == 9:  # after the set-up has tried the step
            LOG.warning("of rank %d", comm.rank)
            LOG.warning("of all")
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    with shared_folder(comm) as folder:
        options = {"split_batches": True} if mode == "allreduce" else {"synchronous": True}
        options |= {"step": step, "batch": 5, "checkpoint": folder, "restore": "auto", "verbose": False}
        expected = ["of all", *(f"of rank {rank}" for rank in range(mode == "downpour", comm.size))]
        assert sorted(nnlo.fit(nn.Linear(8, 4), DATA, epochs=1, comm=comm, **options)["warnings"]) == expected
        fewer = comm.Split(comm.rank // 2)
        if comm.rank < 2:
            assert sorted(nnlo.fit(nn.Linear(8, 4), DATA, epochs=2, comm=fewer, **options)["warnings"]) == expected
        fewer.Free()
        comm.Barrier()


def body_a_dry_run_lists_each_process_once(comm: MPI.Intracomm) -> None:
    builder = Built(lambda: nn.Linear(8, 4))
    manager = nnlo.MPIManager(comm, DATA, nnlo.Algo("sgd"), builder, 1, None, None, split_batches=True, output=None)
    report = manager.rehearse()
    if comm.rank == 0:
        assert "parameters, 3 workers;" in report
        assert "master" not in report and "coordinator" not in report


def body_a_loop_keeps_its_first_and_last_warnings(comm: MPI.Intracomm) -> None:
    model = nn.Linear(8, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 2)
    loader = torch.utils.data.DataLoader(torch.randn(60, 8, generator=torch.Generator().manual_seed(0)), 6)
    with nnlo.init(comm=comm, split_batches=True, verbose=False) as run:
        LOG.warning("of rank %d", comm.rank)
        model, optimizer, scheduler, loader = run.prepare(model, optimizer, scheduler, loader)
        for _ in run.epochs(1):
            for x in loader:
                optimizer.zero_grad()
                run.backward(model(x).square().mean())
                optimizer.step()
                scheduler.step()
    history = run.finish()
    assert history["arguments"]["batch"] == 6
    *first, last = history["warnings"]
    assert first == [f"of rank {rank}" for rank in range(comm.size)]
    assert "the loop has taken 10" in last
