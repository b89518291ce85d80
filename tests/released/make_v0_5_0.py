"""Writes v0_5_0/. It was run with commit 5d267e45, version 0.5.0, and only that commit may write these files:

python -m tests.released.make_v0_5_0 [interface] [fits] [loops]
"""

import sys
from functools import partial

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import (
    make_format2_interface,
    make_interface,
    make_v0_1_0_third,
    make_v0_2_0,
    v0_1_0_third,
    v0_2_0,
    v0_3_0,
    v0_4_0,
    v0_5_0,
)
from tests.released.make_format1 import check_release
from tests.released.make_v0_3_0 import resume
from tests.released.trainings import FORMAT1, MID_EPOCH

RELEASE = "5d267e45"


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [
        FORMAT1,
        make_format2_interface.FORMAT2,
        *(one.FOLDER for one in (v0_1_0_third, v0_2_0, v0_3_0, v0_4_0)),
    ]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_5_0.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        v0_5_0.fit(name, MID_EPOCH)


def interrupt_loop(name):
    job = v0_5_0.launch_loop(name, interrupts=True, forks=False)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = v0_5_0.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_3_0.read_loop_result()


store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_5_0.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_5_0.FITS, interrupt_fit, partial(resume, v0_5_0.fit)),
    "loops": lambda: store_runs("loops", v0_5_0.LOOPS, interrupt_loop, partial(resume, finish_loop)),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_5_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
