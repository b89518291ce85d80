"""Windows on real ranks, where rank 0 has a process of its own or shares that of the first worker."""

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import windows
from tests.support.rank_files import shared_folder

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=60)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("master_trains", [False, True])
def body_any_window_gives_the_plain_loop_also_after_a_resume(comm, master_trains):
    windows.check_any_window([0, 5], comm=comm, master_trains=master_trains)
    with shared_folder(comm) as folder:
        windows.check_resume(folder, comm=comm, master_trains=master_trains)


@pytest.mark.sampled(1)
def body_a_validation_that_ends_within_a_window_leaves_the_rates_of_a_users_schedule(comm):
    class Watching(nnlo.Callback):
        def on_train_begin(self, logs):
            """Any hook has rank 0 look for changes after each validation."""

    data = torch.randn(256, 4), torch.randn(256, 1)
    options = {"loss": "mse", "lr": 1e-3, "batch": 4, "epochs": 3, "log_every": 1, "verbose": False}
    history = nnlo.fit(
        torch.nn.Linear(4, 1), data, data, schedule=lambda epoch: 1 / (1 + epoch), callbacks=[Watching()], **options
    )
    assert [step["lr"] for step in history["steps"]] == pytest.approx([1e-3 / (1 + k / 64) for k in range(3 * 64)])
