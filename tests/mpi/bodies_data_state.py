"""Real ranks train on the samples of a plain loop, although reading changes the dataset."""

from tests.mpi.bodies import bodies_test
from tests.support.data_state import assert_trains_as_plain_loop, load_scaling

test = bodies_test(ranks=(3,))


def body_each_pass_of_loader_processes_begins_with_the_unchanged_dataset(comm):
    assert_trains_as_plain_loop(lambda: load_scaling(num_workers=2), comm=comm)
