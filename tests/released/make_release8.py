"""Writes release8/. It was run with commit 950c759b, version 0.6.0, and only that commit may write these files:

python -m tests.released.make_release8 [interface] [fits] [loops]
"""

import sys
from functools import partial

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import (
    make_format2_interface,
    make_interface,
    make_release3,
    make_release4,
    release3,
    release4,
    release5,
    release6,
    release7,
    release8,
)
from tests.released.make_format1 import check_release
from tests.released.make_release5 import resume
from tests.released.trainings import FORMAT1, MID_EPOCH

RELEASE = "950c759b"


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [
        FORMAT1,
        make_format2_interface.FORMAT2,
        *(one.FOLDER for one in (release3, release4, release5, release6, release7)),
    ]
    make_format2_interface.store_changes(make_release4.describe_names(), earlier, release8.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        release8.fit(name, MID_EPOCH)


def interrupt_loop(name):
    job = release8.launch_loop(name, interrupts=True)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = release8.launch_loop(name)
    assert job.code == 0, job
    return release5.read_loop_result()


store_runs = partial(make_release3.store_runs, folder=release8.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", release8.FITS, interrupt_fit, partial(resume, release8.fit)),
    "loops": lambda: store_runs("loops", release8.LOOPS, interrupt_loop, partial(resume, finish_loop)),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    release8.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
