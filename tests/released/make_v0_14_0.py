"""Writes v0_14_0/. It was run with commit 7867d752, version 0.14.0, and only that commit may write these files:

python -m tests.released.make_v0_14_0 [fits] [finished] [records] [counting_records] [loops] [searches] [experiments]
"""

import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from nnlo.checkpoint.state import MasterState
from nnlo.checkpoint.store import find_latest_checkpoint
from nnlo.errors import Preempted
from tests.released import commands, making, v0_14_0

store_runs = partial(making.store_runs, v0_14_0.FOLDER)


def preempt_fit(name):
    with pytest.raises(Preempted):
        v0_14_0.fit(name, is_preempted=True)


def resume_fit(name):
    """A resume changes the order of asynchronous updates, so the expected result is that of the resumed run."""
    saved = MasterState(find_latest_checkpoint(Path("stored")).read_tree("master.safetensors")).weights
    resumed = v0_14_0.fit(name)
    assert resumed["opened"]["weights"] == saved["vector"].tolist(), name
    return resumed


def reopen_and_extend(name):
    return {"reopened": v0_14_0.fit(name)["result"], "extended": v0_14_0.extend(name)}


def record(name):
    Path("stored").mkdir()
    v0_14_0.train_exactly(name, record="stored/run.record")


def record_counting(name):
    Path("stored").mkdir()
    if name == "resumed":
        v0_14_0.train_counting(name, rounds=22, checkpoint="stored/first", restore=None)
    v0_14_0.train_counting(name, record="stored/run.record")


def replay_counting(name):
    shutil.rmtree("checkpoints", ignore_errors=True)
    return v0_14_0.train_counting(name, replay="stored/run.record")


def begin_loop(name):
    """Forked ranks would have the nnlo of the tests' own tree."""
    job = v0_14_0.launch_loop(name, is_first_job=True, forks=False)
    assert job.code == (0 if name == "finished" else Preempted.exit_code), job


def resume_loop(name):
    job = v0_14_0.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_14_0.read_loop_result()


def begin_search(name):
    if preempt_at := v0_14_0.SEARCHES[name]:
        with pytest.raises(Preempted):
            v0_14_0.search(preempt_at)
    else:
        v0_14_0.search()


def begin_experiment(name):
    """In this process, the folder would record the tests' modules as the user's code."""
    driver = [sys.executable, commands.DRIVERS / "ExperimentDriver.py"]
    subprocess.run([*driver, *commands.EXPERIMENT.split(), *v0_14_0.EXPERIMENTS[name]], check=True)
    shutil.copytree("experiments", "stored")


PARTS = {
    "fits": (v0_14_0.FITS, preempt_fit, resume_fit),
    "finished": (v0_14_0.FITS, v0_14_0.fit, reopen_and_extend),
    "records": (v0_14_0.RECORDS, record, partial(v0_14_0.train_exactly, replay="stored/run.record")),
    "counting_records": (v0_14_0.COUNTING_RECORDS, record_counting, replay_counting),
    "loops": (v0_14_0.LOOPS, begin_loop, resume_loop),
    "searches": (v0_14_0.SEARCHES, begin_search, lambda name: v0_14_0.search()),
    "experiments": (v0_14_0.EXPERIMENTS, begin_experiment, lambda name: commands.experiment_result()),
}

if __name__ == "__main__":
    making.check_release("0.14.0")
    torch.set_num_threads(1)
    v0_14_0.FOLDER.mkdir(exist_ok=True)
    for kind in sys.argv[1:] or PARTS:
        store_runs(kind, *PARTS[kind])
