"""A loop that resumes from an earlier checkpoint with an optimizer that has trained, against a plain loop."""

import pytest
import torch

from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.loops import Alone, assert_close, running, take_step
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(2,))


def create():
    model = loops.network()
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train(run, model, optimizer, loader, epochs):
    for _ in epochs:
        for batch in loader:
            take_step(run, model, optimizer, batch)
        optimizer.param_groups[0]["lr"] /= 2
    return model.state_dict()


def train_together(comm, model, optimizer, **options):
    with running(comm, split_batches=True, **options) as run:
        return train(run, *run.prepare(model, optimizer, loops.batches(4, 12)), run.epochs(3))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("loads_file", [False, True])
def body_all_workers_go_on_at_the_saved_rate_if_the_first_has_a_used_optimizer(comm, loads_file):
    expected = train(Alone(), *create(), loops.batches(4, 12), range(3))
    with shared_folder(comm) as folder:
        model, optimizer = create()
        train_together(comm, model, optimizer, checkpoint=folder, checkpoint_interval=1, keep=3)
        if loads_file:
            own_file = optimizer.state_dict()
            model, optimizer = create()
            if comm.rank == 0:
                optimizer.load_state_dict(own_file)
        assert_close(train_together(comm, model, optimizer, restore=folder / "000001"), expected)
