"""Writes v0_12_0/. It was run with commit c7668f3e, version 0.12.0, and only that commit may write these files:

python -m tests.released.make_v0_12_0 [interface] [layouts] [asynchronous] [stopped] [long_rounds] [pruned_fits]
    [pruned_loops] [best] [keras] [experiments] [records]
"""

import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest.mock import patch

import torch

from tests.released import (
    commands,
    make_format1,
    make_format2_interface,
    make_interface,
    make_v0_1_0_third,
    make_v0_2_0,
    make_v0_11_0,
    v0_12_0,
)
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.make_v0_3_0 import resume
from tests.released.make_v0_9_0 import interrupt
from tests.released.trainings import MID_EPOCH, assert_close

RELEASE = "c7668f3e"
EARLIER = (*make_v0_11_0.EARLIER, "v0_11_0")
#: An absolute path outside the temporary folder of a run.
FOREIGN_PATH = re.compile(rb"""(^|[\s"'=])/(?!tmp/tmp)[\w.-]{2,}/[\w.-]{2,}""")

store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_12_0.FOLDER)


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    make_interface.ALL_MEMBERS += " Codec"
    earlier = [v0_12_0.FOLDER.with_name(name) for name in EARLIER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_12_0.FOLDER)


def store_exact_resumes(kind, names, run):
    """The expected result is that of the unbroken run, which the resumed one has to reach too."""
    store_runs(kind, names, partial(interrupt, run, MID_EPOCH), partial(resume, run))


def store_asynchronous():
    """A resume changes the order of asynchronous updates, so the expected result is that of the resumed run."""
    run = v0_12_0.fit_asynchronously
    store_runs("asynchronous", v0_12_0.ASYNCHRONOUS, partial(interrupt, run, MID_EPOCH), run)


def reopen_and_continue(name):
    reopened = resume(v0_12_0.fit_until_stop, name)
    with scratch_folder():
        v0_12_0.fit_until_stop(name)
        return {"reopened": reopened, "continued": v0_12_0.fit_after_stop(name)}


def store_pruned_loops():
    def begin(name):
        v0_12_0.loop_with_pruning(v0_12_0.PRUNED_LOOPS[name])

    def finish(name):
        return v0_12_0.loop_with_pruning()

    store_runs("pruned_loops", v0_12_0.PRUNED_LOOPS, begin, partial(resume, finish))


def finish_with_best(name):
    result = resume(v0_12_0.fit_with_best, name)
    (best,) = v0_12_0.read_best_weights()
    return {"run": result, "best": best}


def store_best():
    """The checkpoints keep the absolute paths of their best files. So a test resumes a run whose folder has moved."""
    begin = partial(interrupt, v0_12_0.fit_with_best, MID_EPOCH)
    with patch.object(make_format1, "ABSOLUTE_PATH", FOREIGN_PATH):
        store_runs("best", v0_12_0.BEST_FITS, begin, finish_with_best)


def run_experiment(runs):
    """In this process, the folder would record the tests' modules as the user's code, and an edit would outdate it."""
    v0_12_0.write_experiment(runs)
    subprocess.run([sys.executable, commands.DRIVERS / "ExperimentDriver.py", *commands.EXPERIMENT.split()], check=True)


def begin_experiment(name):
    run_experiment(v0_12_0.FIRST_RUNS)
    run_experiment(v0_12_0.EDITED_RUNS)
    shutil.copytree("experiments", "stored")


def extend_experiment(name):
    """The expected result is that of an experiment without earlier folders, which the extended one has to reach too."""
    run_experiment(v0_12_0.EXTENDED_RUNS)
    extended = v0_12_0.read_experiment(v0_12_0.find_extended_folder())
    with scratch_folder():
        run_experiment(v0_12_0.EXTENDED_RUNS)
        (folder,) = Path("experiments").iterdir()
        fresh = v0_12_0.read_experiment(folder)
    assert_close(extended, fresh)
    return fresh


PARTS = {
    "interface": store_interface,
    "layouts": lambda: store_exact_resumes("layouts", v0_12_0.LAYOUTS, v0_12_0.fit_layout),
    "asynchronous": store_asynchronous,
    "stopped": lambda: store_runs("stopped", v0_12_0.STOPPED, v0_12_0.fit_until_stop, reopen_and_continue),
    "records": lambda: store_runs("records", v0_12_0.RECORDS, v0_12_0.record, v0_12_0.replay),
    "long_rounds": lambda: store_exact_resumes("long_rounds", v0_12_0.LONG_ROUNDS, v0_12_0.fit_long_rounds),
    "pruned_fits": lambda: store_exact_resumes("pruned_fits", v0_12_0.PRUNED_FITS, v0_12_0.fit_pruned),
    "pruned_loops": store_pruned_loops,
    "best": store_best,
    "keras": lambda: store_exact_resumes("keras", v0_12_0.KERAS_FITS, v0_12_0.fit_keras),
    "experiments": lambda: store_runs("experiments", ["reused"], begin_experiment, extend_experiment),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_12_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
