"""The ranks of a host share the work on a long file list."""

import pytest
from torch import nn

import nnlo
from nnlo.errors import DataError
from tests.mpi.bodies import bodies_test
from tests.support.file_calls import count_setup_calls
from tests.support.large_files import CLASSES, small_limits, write_files
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=90, others=())

FILES = 40
#: A worker draws the samples of its trial from so many places, however many files there are.
TRIAL_RUNS = 8


def body_each_file_is_opened_once_before_training(comm):
    with shared_folder(comm) as folder, small_limits():
        comm.bcast(write_files(folder, [20] * FILES, is_sorted=True) if comm.rank == 0 else None)
        with count_setup_calls() as calls:
            history = nnlo.fit(nn.Linear(8, CLASSES), folder, comm=comm, classes="0-2", rounds=1, verbose=False)
        assert history["train_samples"] == 15 * FILES
        in_trials = (comm.size - 1) * TRIAL_RUNS
        assert comm.allreduce(calls["opens"]) == FILES + in_trials
        assert comm.allreduce(calls["stats"]) < 5 * FILES + 2 * in_trials


def body_each_rank_expands_its_own_variables_in_a_list(comm):
    with shared_folder(comm) as folder, pytest.MonkeyPatch.context() as patch:
        if comm.rank == 0:
            write_files(folder, [20] * comm.size)
            (folder / "train.list").write_text("00${PART}.h5")
        comm.barrier()
        patch.setenv("PART", str(comm.rank))
        with pytest.raises(DataError, match="differs from the list of rank 0"):
            nnlo.fit(nn.Linear(8, CLASSES), folder / "train.list", comm=comm, rounds=1, verbose=False)
