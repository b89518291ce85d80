"""Writes v0_13_0/. It was run with commit 167a1b5d, version 0.13.0, and only that commit may write these files:

python -m tests.released.make_v0_13_0 [interface] [fits] [stopped] [records] [loops] [searches]
"""

import sys
from functools import partial
from pathlib import Path

import torch

import nnlo
from nnlo.errors import Preempted
from nnlo.resume.state import MasterState
from nnlo.storage.checkpoint.store import find_latest_checkpoint
from tests.released import make_format2_interface, make_interface, make_v0_1_0_third, make_v0_2_0, make_v0_12_0, v0_13_0
from tests.released.make_format1 import check_release
from tests.released.make_v0_9_0 import interrupt
from tests.released.trainings import MID_EPOCH

RELEASE = "167a1b5d"
EARLIER = (*make_v0_12_0.EARLIER, "v0_12_0")

store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_13_0.FOLDER)


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    make_interface.ALL_MEMBERS += " Codec"
    earlier = [v0_13_0.FOLDER.with_name(name) for name in EARLIER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_13_0.FOLDER)


def finish_fit(name):
    """A resume changes the order of asynchronous updates, so the expected result is that of the resumed run."""
    saved = MasterState(find_latest_checkpoint(Path("stored")).read_tree("master.safetensors")).weights
    result = v0_13_0.fit(name)
    assert result["opened weights"] == saved["vector"].tolist(), name
    assert result["opened buffers"] == saved["buffers"].tolist() + saved["counters"].tolist(), name
    return result


def launch_loop(name, leaves=False):
    """By default, the ranks would have the installed nnlo, which need not be the one that `check_release` has seen."""
    return v0_13_0.launch_loop(name, leaves, forks=False, env={"PYTHONPATH": str(Path(nnlo.__file__).parents[1])})


def leave_loop(name):
    job = launch_loop(name, leaves=True)
    assert job.code == (Preempted.exit_code if name.startswith("after_pass") else 0), job


def finish_loop(name):
    job = launch_loop(name)
    assert job.code == 0, job
    return v0_13_0.read_loop_result()


PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_13_0.FITS, partial(interrupt, v0_13_0.fit, MID_EPOCH), finish_fit),
    "stopped": lambda: store_runs("stopped", v0_13_0.STOPPED, v0_13_0.fit_until_stop, finish_fit),
    "records": lambda: store_runs("records", v0_13_0.RECORDS, v0_13_0.record, v0_13_0.replay),
    "loops": lambda: store_runs("loops", v0_13_0.LOOPS, leave_loop, finish_loop),
    "searches": lambda: store_runs(
        "searches", v0_13_0.SEARCHES, partial(interrupt, v0_13_0.search, True), v0_13_0.search
    ),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_13_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
