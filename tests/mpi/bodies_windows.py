"""Windows on real ranks, where rank 0 has a process of its own or shares that of the first worker."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support import windows
from tests.support.rank_files import shared_folder

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=60)


@pytest.mark.parametrize("master_trains", [False, True])
def body_any_window_gives_the_plain_loop_also_after_a_resume(comm, master_trains):
    windows.check_any_window([0, 5], comm=comm, master_trains=master_trains)
    with shared_folder(comm) as folder:
        windows.check_resume(folder, comm=comm, master_trains=master_trains)
