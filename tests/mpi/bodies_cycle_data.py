"""With --cycle-data, three real ranks with unequal shards take the steps of FedAvg."""

import pytest
import torch

from tests.mpi.bodies import bodies_test
from tests.support.fedavg import fedavg, fit_fedavg
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=60, sampled=True)


@pytest.mark.parametrize("transport", ["mpi", "shm"])
def body_local_is_fedavg_also_after_a_resume(comm, transport):
    with shared_folder(comm) as folder:
        options = {"sync_every": 7, "master_trains": True, "transport": transport, "checkpoint": folder}
        for epochs in (2, 6):
            model, _ = fit_fedavg(comm, epochs=epochs, restore="auto", **options)
            torch.testing.assert_close(model.state_dict(), fedavg(7, epochs)[0].state_dict(), rtol=0, atol=1e-6)


def body_a_long_round_ends_all_epochs_that_it_has_passed(comm):
    """A round has 10 * (3 + 4 + 4) samples, and an epoch has 50."""
    model, history = fit_fedavg(comm, sync_every=10, epochs=6, master_trains=True)
    torch.testing.assert_close(model.state_dict(), fedavg(10, 6)[0].state_dict(), rtol=0, atol=1e-6)
    if comm.rank == 0:
        assert [entry["samples"] for entry in history["epochs"]] == [110, 110, 220, 220, 330, 330]
        assert all(entry["loss"] > 0 for entry in history["epochs"])
