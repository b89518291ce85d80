"""Writes v0_9_0/. It was run with commit e077bdcb, version 0.9.0, and only that commit may write these files:

python -m tests.released.make_v0_9_0 [interface] [fits] [asynchronous] [records] [early_stops] [searches] [loops]
    [experiments]
"""

import shutil
import sys
from functools import partial
from unittest.mock import patch

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import (
    make_format2_interface,
    make_interface,
    make_v0_1_0_third,
    make_v0_2_0,
    make_v0_8_0,
    v0_7_0,
    v0_8_0,
    v0_9_0,
)
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.make_v0_3_0 import resume
from tests.released.make_v0_7_0 import finish_loop, interrupt_loop
from tests.released.trainings import assert_close

RELEASE = "e077bdcb"
EARLIER = (*make_v0_8_0.EARLIER, "v0_8_0")

store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_9_0.FOLDER)


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [v0_9_0.FOLDER.with_name(name) for name in EARLIER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_9_0.FOLDER)


def interrupt(run, interrupt_at, name):
    with pytest.raises(Preempted):
        run(name, interrupt_at)


def store_fits():
    run = v0_9_0.fit
    store_runs("fits", v0_9_0.FITS, partial(interrupt, run, v0_8_0.MID_FIT), partial(resume, run))


def store_asynchronous():
    """A resume changes the order of asynchronous updates, so the expected result is that of the resumed run."""
    run = v0_9_0.fit_asynchronously
    store_runs("asynchronous", v0_9_0.ASYNCHRONOUS, partial(interrupt, run, v0_8_0.MID_FIT), run)


def store_early_stops():
    run = v0_9_0.fit_until_early_stop
    store_runs("early_stops", v0_9_0.EARLY_STOPS, partial(interrupt, run, v0_9_0.AFTER_BEST), partial(resume, run))


def resume_search(search, name):
    """The result of the unbroken search, which the stored one has to reach too."""
    resumed = search(name)
    with scratch_folder():
        unbroken = search(name)
    assert_close(resumed, unbroken)
    return unbroken


def store_searches():
    run = v0_9_0.search
    store_runs("searches", v0_9_0.SEARCHES, partial(interrupt, run, v0_9_0.MID_SEARCH), partial(resume_search, run))


def store_loops():
    """Forked ranks would have the installed nnlo, which need not be the one beside this file."""
    with patch.object(v0_7_0, "launch", partial(v0_7_0.launch, forks=False)):
        store_runs("loops", v0_7_0.LOOPS, interrupt_loop, partial(resume, finish_loop))


def begin_experiment(name):
    v0_9_0.run_experiment(name, "--only first")
    shutil.copytree("experiments", "stored", ignore=shutil.ignore_patterns("*.png"))


PARTS = {
    "interface": store_interface,
    "fits": store_fits,
    "asynchronous": store_asynchronous,
    "records": lambda: store_runs("records", v0_9_0.ASYNCHRONOUS, v0_9_0.record, v0_9_0.replay),
    "early_stops": store_early_stops,
    "searches": store_searches,
    "loops": store_loops,
    "experiments": lambda: store_runs("experiments", v0_9_0.EXPERIMENTS, begin_experiment, v0_9_0.run_experiment),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_9_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
