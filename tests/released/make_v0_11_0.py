"""Writes v0_11_0/. It was run with commit eee28cd6, version 0.11.0, and only that commit may write these files:

python -m tests.released.make_v0_11_0 [interface] [fits] [large_samples] [records] [unequal_shards] [gans] [loops]
    [experiments]
"""

import json
import os
import shutil
import sys
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

import nnlo
from nnlo.errors import Preempted
from nnlo.experiments import runner
from tests.released import (
    make_format2_interface,
    make_interface,
    make_v0_1_0_third,
    make_v0_2_0,
    make_v0_10_0,
    v0_1_0_third,
    v0_11_0,
)
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.make_v0_3_0 import resume
from tests.released.make_v0_9_0 import interrupt
from tests.released.trainings import assert_close

RELEASE = "eee28cd6"
EARLIER = (*make_v0_10_0.EARLIER, "v0_10_0")

store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_11_0.FOLDER)


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [v0_11_0.FOLDER.with_name(name) for name in EARLIER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_11_0.FOLDER)


def interrupt_buffered(run, name):
    """Only a run whose files pass through the shuffle buffer stores the settings of its order."""
    interrupt(run, v0_11_0.MID_FIT, name)
    (manifest,) = Path("stored").glob("*/manifest.json")
    content = json.loads(json.loads(manifest.read_text())["content"])
    assert "order_settings" in content["job"], name


def store_buffered(kind, names, run):
    """The expected result is that of the unbroken run, which the resumed one has to reach too."""
    store_runs(kind, names, partial(interrupt_buffered, run), partial(resume, run))


def store_exact_resumes(kind, names, run):
    store_runs(kind, names, partial(interrupt, run, v0_11_0.MID_FIT), partial(resume, run))


def interrupt_loop(name):
    job = v0_11_0.launch_loop(name, interrupt_at=4, forks=False)
    assert job.code == Preempted.exit_code, job


def finish_loop(name):
    job = v0_11_0.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_1_0_third.read_loop_result()


def store_loops():
    """The ranks have to import the nnlo that `check_release` has seen, which need not be the installed one."""
    with patch.dict(os.environ, PYTHONPATH=str(Path(nnlo.__file__).parents[1])):
        store_runs("loops", v0_11_0.LOOPS, interrupt_loop, finish_loop)


class PowerCut(BaseException):
    """Ends an experiment at once, since nnlo handles no such exception."""


def begin_experiment(name):
    complete_runs = v0_11_0.EXPERIMENTS[name]
    if complete_runs == v0_11_0.EXPERIMENT_RUNS:
        v0_11_0.run_experiment()
    else:
        interrupt_experiment(complete_runs)
    shutil.copytree("experiments", "stored")


def interrupt_experiment(complete_runs):
    train_run = runner.train_run

    def train_until_power_cut(*arguments):
        if len(list(Path("experiments").glob("*/runs/*.json"))) == complete_runs:
            raise PowerCut
        return train_run(*arguments)

    with patch.object(runner, "train_run", train_until_power_cut), pytest.raises(PowerCut):
        v0_11_0.run_experiment()


def store_experiments():
    """The expected result is that of the unbroken experiment, which the interrupted one has to reach too."""
    with scratch_folder():
        unbroken = v0_11_0.run_experiment()

    def finish(name):
        assert_close(v0_11_0.run_experiment(), unbroken)
        return unbroken

    store_runs("experiments", v0_11_0.EXPERIMENTS, begin_experiment, finish)


PARTS = {
    "interface": store_interface,
    "fits": lambda: store_buffered("fits", v0_11_0.FITS, v0_11_0.fit),
    "large_samples": lambda: store_buffered("large_samples", v0_11_0.LARGE_FITS, v0_11_0.fit_large_samples),
    "records": lambda: store_runs("records", v0_11_0.RECORDS, v0_11_0.record, v0_11_0.replay),
    "unequal_shards": lambda: store_exact_resumes("unequal_shards", v0_11_0.UNEQUAL_SHARDS, v0_11_0.fit_unequal_shards),
    "gans": lambda: store_exact_resumes("gans", v0_11_0.GANS, v0_11_0.fit_gan),
    "loops": store_loops,
    "experiments": store_experiments,
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_11_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
