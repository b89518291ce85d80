"""Writes release6/. It was run with commit 8e9b0bf7, version 0.4.0, and only that commit may write these files:

python -m tests.released.make_release6 [interface] [fits] [searches] [loops]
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
)
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.make_release5 import resume
from tests.released.trainings import FORMAT1, MID_EPOCH

RELEASE = "8e9b0bf7"


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [FORMAT1, make_format2_interface.FORMAT2, release3.FOLDER, release4.FOLDER, release5.FOLDER]
    make_format2_interface.store_changes(make_release4.describe_names(), earlier, release6.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        release6.fit(name, MID_EPOCH)


def resume_fit(name):
    """Also makes sure that the weights depend on whether the loss is gathered."""
    result = resume(release6.fit, name)
    if name != "in_order":
        with scratch_folder():
            other = release6.fit(name, gather_loss=name == "large_outputs")
        assert other["weights"] != pytest.approx(result["weights"], abs=1e-2), name
    return result


def begin_search(name):
    release6.SEARCHES[name](trials=1)


def interrupt_loop(name):
    job = release6.launch_loop(name, interrupts=True, forks=False)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = release6.launch_loop(name, forks=False)
    assert job.code == 0, job
    return release5.read_loop_result()


store_runs = partial(make_release3.store_runs, folder=release6.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", release6.FITS, interrupt_fit, resume_fit),
    "searches": lambda: store_runs("searches", release6.SEARCHES, begin_search, release6.finish_search),
    "loops": lambda: store_runs("loops", release6.LOOPS, interrupt_loop, partial(resume, finish_loop)),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    release6.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
