"""Writes v0_1_0_third/. It was run with commit 88aec3ff, and only that commit may write these files:

python -m tests.released.make_v0_1_0_third [interface] [fits] [searches] [loops]
"""

import itertools
import signal
import sys
from unittest.mock import patch

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import make_format2_interface, make_interface, v0_1_0_third
from tests.released.make_format1 import check_release, read_folder, scratch_folder, store_archive
from tests.released.trainings import FORMAT1, MID_EPOCH

RELEASE = "88aec3ff"
#: A trial has 72 batches, so this batch is in the second epoch of the second trial.
MID_SEARCH = 110


def add_names():
    make_format2_interface.add_names()
    make_interface.EXPORTING += " nnlo.loop nnlo.mpi.manager nnlo.train.algo nnlo.train.data nnlo.train.model"
    make_interface.NAMES["nnlo.optimize.python.run"] = "SearchResult"
    make_interface.NAMES["nnlo.runtime.worker_info"] = "WorkerInfo"
    make_interface.ALL_MEMBERS += " Run SearchResult WorkerInfo InitContext UpdateInfo"


def store_interface():
    add_names()
    names = make_interface.describe_names()
    del names["nnlo:Run"]["parameters"]  # only `init` creates a run
    make_format2_interface.store_changes(names, [FORMAT1, make_format2_interface.FORMAT2], v0_1_0_third.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        v0_1_0_third.fit(name, MID_EPOCH)


def interrupt_search(name):
    batches = itertools.count(1)
    forward = v0_1_0_third.Network.forward

    def preempting(self, features):
        if self.training and next(batches) == MID_SEARCH:
            signal.raise_signal(signal.SIGUSR1)
        return forward(self, features)

    with patch.object(v0_1_0_third.Network, "forward", preempting), pytest.raises(Preempted):
        v0_1_0_third.search(name)


def interrupt_loop(name):
    job = v0_1_0_third.launch_loop(name, interrupt_at=4, forks=False)
    assert job.code == Preempted.exit_code, job


def resume_loop(name):
    job = v0_1_0_third.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_1_0_third.read_loop_result()


def store_runs(kind, names, interrupt, resume, folder=v0_1_0_third.FOLDER):
    files = {}
    results = {}
    for name in names:
        with scratch_folder():
            interrupt(name)
            files |= read_folder("stored", name)
            results[name] = resume(name)
    store_archive(kind, files, folder)
    (folder / f"{kind}.json").write_text(make_interface.as_lines(results) + "\n")


PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_1_0_third.FITS, interrupt_fit, v0_1_0_third.fit),
    "searches": lambda: store_runs("searches", v0_1_0_third.SEARCHES, interrupt_search, v0_1_0_third.search),
    "loops": lambda: store_runs("loops", v0_1_0_third.LOOPS, interrupt_loop, resume_loop),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_1_0_third.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
