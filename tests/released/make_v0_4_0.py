"""Writes v0_4_0/. It was run with commit 8e9b0bf7, version 0.4.0, and only that commit may write these files:

python -m tests.released.make_v0_4_0 [interface] [fits] [searches] [loops]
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
)
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.make_v0_3_0 import resume
from tests.released.trainings import FORMAT1, MID_EPOCH

RELEASE = "8e9b0bf7"


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [FORMAT1, make_format2_interface.FORMAT2, v0_1_0_third.FOLDER, v0_2_0.FOLDER, v0_3_0.FOLDER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_4_0.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        v0_4_0.fit(name, MID_EPOCH)


def resume_fit(name):
    """Also makes sure that the weights depend on whether the loss is gathered."""
    result = resume(v0_4_0.fit, name)
    if name != "in_order":
        with scratch_folder():
            other = v0_4_0.fit(name, gather_loss=name == "large_outputs")
        assert other["weights"] != pytest.approx(result["weights"], abs=1e-2), name
    return result


def begin_search(name):
    v0_4_0.SEARCHES[name](trials=1)


def interrupt_loop(name):
    job = v0_4_0.launch_loop(name, interrupts=True, forks=False)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = v0_4_0.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_3_0.read_loop_result()


store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_4_0.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_4_0.FITS, interrupt_fit, resume_fit),
    "searches": lambda: store_runs("searches", v0_4_0.SEARCHES, begin_search, v0_4_0.finish_search),
    "loops": lambda: store_runs("loops", v0_4_0.LOOPS, interrupt_loop, partial(resume, finish_loop)),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_4_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
