"""Writes v0_7_0/. It was run with commit 16e64e1c, version 0.7.0, and only that commit may write these files:

python -m tests.released.make_v0_7_0 [interface] [fits] [loops]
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
    v0_6_0,
    v0_7_0,
)
from tests.released.make_format1 import check_release
from tests.released.make_v0_3_0 import resume
from tests.released.trainings import FORMAT1

RELEASE = "16e64e1c"


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [
        FORMAT1,
        make_format2_interface.FORMAT2,
        *(one.FOLDER for one in (v0_1_0_third, v0_2_0, v0_3_0, v0_4_0, v0_5_0, v0_6_0)),
    ]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_7_0.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        v0_7_0.fit(name, v0_7_0.MID_FIT)


def interrupt_loop(name):
    job = v0_7_0.launch_loop(name, interrupts=True)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = v0_7_0.launch_loop(name)
    assert job.code == 0, job
    return v0_3_0.read_loop_result()


store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_7_0.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_7_0.FITS, interrupt_fit, partial(resume, v0_7_0.fit)),
    "loops": lambda: store_runs("loops", v0_7_0.LOOPS, interrupt_loop, partial(resume, finish_loop)),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_7_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
