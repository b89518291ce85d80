"""A supervisor restarts a job whose loader process was killed, but not one whose dataset raises."""

import os
import signal
import traceback

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import nnlo
from nnlo.errors import DataError
from nnlo.runtime.status import describe_ending


class Faulty(Dataset):
    def __init__(self, is_killed):
        self.is_killed = is_killed
        self.owner = os.getpid()

    def __len__(self):
        return 20

    def __getitem__(self, index):
        if os.getpid() == self.owner:
            return torch.zeros(2), index % 2
        if self.is_killed:
            os.kill(os.getpid(), signal.SIGKILL)
        raise RuntimeError("a bad sample")


def test_a_killed_process_of_fit_is_a_loss():
    with pytest.raises(DataError) as raised:
        nnlo.fit(torch.nn.Linear(2, 2), DataLoader(Faulty(True), 10, num_workers=1), epochs=1, verbose=False)
    assert describe_ending(raised.value)["cause"] == "lost"


@pytest.mark.parametrize(("is_killed", "cause"), [(True, "lost"), (False, "exception")])
def test_the_cause_of_an_error_of_torchs_loader(is_killed, cause):
    with pytest.raises(RuntimeError) as raised:
        list(DataLoader(Faulty(is_killed), 10, num_workers=1))
    assert describe_ending(raised.value)["cause"] == cause
    traceback.clear_frames(raised.tb)  # ends the loader's process
