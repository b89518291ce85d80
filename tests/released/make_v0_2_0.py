"""Writes v0_2_0/. It was run with commit c7343311, version 0.2.0, and only that commit may write these files:

python -m tests.released.make_v0_2_0 [interface] [fits] [searches] [loops]
"""

import sys
from functools import partial
from unittest.mock import patch

import pytest
import torch

from nnlo.errors import Preempted
from nnlo.roles.peers.encoded import schemes
from tests.released import make_format2_interface, make_interface, make_v0_1_0_third, v0_1_0_third, v0_2_0
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.trainings import FORMAT1, MID_EPOCH

RELEASE = "c7343311"
#: An epoch of a loop has 8 steps.
MID_LOOP = 11
INTERRUPTED_TRIAL = 5


def describe_names():
    make_v0_1_0_third.add_names()
    make_interface.EXPORTING += " nnlo.reporting.loggers"
    make_interface.NAMES["nnlo.optimize.python.result"] = "SearchResult"
    make_interface.NAMES["nnlo.optimize.function.trial"] = "Trial"
    names = make_interface.describe_names()
    del names["nnlo:Run"]["parameters"]  # only `init` creates a run
    del names["nnlo:Trial"]["parameters"]  # and only `search` a trial
    return names


def store_interface():
    earlier = [FORMAT1, make_format2_interface.FORMAT2, v0_1_0_third.FOLDER]
    make_format2_interface.store_changes(describe_names(), earlier, v0_2_0.FOLDER)


def interrupt_fit(name):
    with patch.object(schemes, "SlicedMean", wraps=schemes.SlicedMean) as sliced, pytest.raises(Preempted):
        v0_2_0.fit(name, MID_EPOCH)
    assert sliced.called, name


def interrupt_search(name):
    with pytest.raises(Preempted):
        v0_2_0.search(name, INTERRUPTED_TRIAL)


def interrupt_loop(name):
    job = v0_2_0.launch_loop(name, MID_LOOP, forks=False)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = v0_2_0.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_2_0.read_loop_result()


def resume_loop(name):
    resumed = finish_loop(name)
    with scratch_folder():
        unbroken = finish_loop(name)
    assert resumed["weights"] == pytest.approx(unbroken["weights"], abs=1e-7), name  # sign differs in the last bit
    return {**resumed, "weights": unbroken["weights"]}


store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_2_0.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_2_0.FITS, interrupt_fit, v0_2_0.fit),
    "searches": lambda: store_runs("searches", v0_2_0.SEARCHES, interrupt_search, v0_2_0.search),
    "loops": lambda: store_runs("loops", v0_2_0.LOOPS, interrupt_loop, resume_loop),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_2_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
