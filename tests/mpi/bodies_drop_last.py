"""With `drop_last`, one rank and three take the steps of a plain loop over torch's DataLoader."""

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.drop_last import OPTIONS, make_data, make_model, train_plainly
from tests.support.hdf5 import copy_file
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=90, others=())


@pytest.mark.parametrize(("kind", "count"), [("files", 25), ("files", 29), ("arrays", 25), ("dataset", 29)])
def body_the_weights_are_those_of_a_plain_loop(comm, kind, count):
    expected, val_loss = train_plainly(count)
    options = OPTIONS | {"optimizer": "sgd", "shuffle": False, "split_batches": True}
    with shared_folder(comm) as folder:
        data = comm.bcast(make_data(kind, count, folder) if comm.rank == 0 else None)
        val_data = comm.bcast([copy_file(data[0])] if comm.rank == 0 else None) if kind == "files" else data
        for ranks in (comm.Split(comm.rank), comm):
            model = make_model()
            history = nnlo.fit(model, data, val_data, comm=ranks, **options)
            torch.testing.assert_close(model.state_dict(), expected.state_dict())
            assert history["validations"][-1]["val_loss"] == pytest.approx(val_loss)
