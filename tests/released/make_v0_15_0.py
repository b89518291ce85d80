"""Writes v0_15_0/. It was run with commit b454318e, version 0.15.0, and only that commit may write these files:

python -m tests.released.make_v0_15_0 [fits] [finished] [signalled] [records] [loops] [searches]
"""

import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import making, v0_14_0, v0_15_0
from tests.released.trainings import EPOCHS


def preempt(fit, name):
    with pytest.raises(Preempted):
        fit(name, is_preempted=True)


def reopen_and_extend(name):
    return {"reopened": v0_15_0.fit(name)["result"], "extended": v0_15_0.fit(name, epochs=EPOCHS + 1)}


def record(name):
    Path("stored").mkdir()
    v0_15_0.train_exactly(name, record="stored/run.record")


def begin_loop(name):
    """Forked ranks would have the nnlo of the tests' own tree."""
    job = v0_14_0.launch_loop(name, is_first_job=True, forks=False)
    assert job.code == (0 if name == "finished" else Preempted.exit_code), job


def resume_loop(name):
    job = v0_14_0.launch_loop(name, forks=False)
    assert job.code == 0, job
    return v0_14_0.read_loop_result()


def begin_search(name):
    if preempt_at := v0_15_0.SEARCHES[name]:
        with pytest.raises(Preempted):
            v0_15_0.search(preempt_at)
    else:
        v0_15_0.search()


PARTS = {
    "fits": (v0_15_0.FITS, partial(preempt, v0_15_0.fit), v0_15_0.fit),
    "finished": (v0_15_0.FITS, v0_15_0.fit, reopen_and_extend),
    "signalled": (
        v0_15_0.SIGNALLED,
        partial(preempt, v0_15_0.fit_without_checkpoints),
        v0_15_0.fit_without_checkpoints,
    ),
    "records": (v0_15_0.RECORDS, record, partial(v0_15_0.train_exactly, replay="stored/run.record")),
    "loops": (v0_15_0.LOOPS, begin_loop, resume_loop),
    "searches": (v0_15_0.SEARCHES, begin_search, lambda name: v0_15_0.search()),
}

if __name__ == "__main__":
    making.check_release("0.15.0")
    torch.set_num_threads(1)
    v0_15_0.FOLDER.mkdir(exist_ok=True)
    for kind in sys.argv[1:] or PARTS:
        making.store_runs(v0_15_0.FOLDER, kind, *PARTS[kind])
