"""Writes format2/release3/. It was run with commit 88aec3ff, and only that commit may write these files:

python -m tests.released.make_release3 [interface] [fits] [searches] [loops]
"""

import itertools
import signal
import sys
from unittest.mock import patch

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import make_format2_interface, make_interface, release3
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
    make_format2_interface.store_changes(names, [FORMAT1, make_format2_interface.FORMAT2], release3.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        release3.fit(name, MID_EPOCH)


def interrupt_search(name):
    batches = itertools.count(1)
    forward = release3.Network.forward

    def preempting(self, features):
        if self.training and next(batches) == MID_SEARCH:
            signal.raise_signal(signal.SIGUSR1)
        return forward(self, features)

    with patch.object(release3.Network, "forward", preempting), pytest.raises(Preempted):
        release3.search(name)


def interrupt_loop(name):
    job = release3.launch_loop(name, interrupt_at=4, forks=False)
    assert job.code == Preempted.exit_code, job


def resume_loop(name):
    job = release3.launch_loop(name, forks=False)
    assert job.code == 0, job
    return release3.read_loop_result()


def store_runs(kind, names, interrupt, resume, folder=release3.FOLDER):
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
    "fits": lambda: store_runs("fits", release3.FITS, interrupt_fit, release3.fit),
    "searches": lambda: store_runs("searches", release3.SEARCHES, interrupt_search, release3.search),
    "loops": lambda: store_runs("loops", release3.LOOPS, interrupt_loop, resume_loop),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    release3.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
