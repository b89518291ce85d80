"""Writes v0_10_0/. It was run with commit 45f308ab, version 0.10.0, and only that commit may write these files:

python -m tests.released.make_v0_10_0 [interface] [fits] [asynchronous] [records] [generators] [rules] [finished]
    [keras] [searches]
"""

import os
import sys
from functools import partial
from unittest.mock import patch

import pytest
import torch

from nnlo.callbacks import SaveBest
from nnlo.errors import Preempted
from tests.released import (
    make_format2_interface,
    make_interface,
    make_v0_1_0_third,
    make_v0_2_0,
    make_v0_9_0,
    v0_8_0,
    v0_9_0,
    v0_10_0,
)
from tests.released.make_format1 import check_release, scratch_folder
from tests.released.make_v0_3_0 import resume
from tests.released.make_v0_9_0 import interrupt, resume_search

RELEASE = "45f308ab"
EARLIER = (*make_v0_9_0.EARLIER, "v0_9_0")

store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_10_0.FOLDER)


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [v0_10_0.FOLDER.with_name(name) for name in EARLIER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_10_0.FOLDER)


def store_exact_resumes(kind, names, run, interrupt_at):
    """The expected result is that of the unbroken run, which the resumed one has to reach too."""
    store_runs(kind, names, partial(interrupt, run, interrupt_at), partial(resume, run))


def store_inexact_resumes(kind, names, run, interrupt_at):
    """A resume reorders asynchronous updates and restarts a generator's epoch, so the resumed run is the reference."""
    store_runs(kind, names, partial(interrupt, run, interrupt_at), run)


def with_relative_best_files():
    """`SaveBest` stores absolute paths. Relative ones lead to its files in whichever folder a test unpacks them."""
    state_dict = SaveBest.state_dict

    def relative_state_dict(self):
        state = state_dict(self)
        return {**state, "files": [os.path.relpath(path) for path in state["files"]]}

    return patch.object(SaveBest, "state_dict", relative_state_dict)


def store_rules():
    with with_relative_best_files():
        store_exact_resumes("rules", v0_10_0.RULES, v0_10_0.fit_by_rule, v0_10_0.AFTER_BEST)


def store_finished():
    with with_relative_best_files():
        store_runs("finished", v0_10_0.FINISHED, v0_10_0.finish, repeat_and_extend)


def repeat_and_extend(name):
    return {"repeated": resume(v0_10_0.finish, name), "extended": extend(name)}


def extend(name):
    with scratch_folder():
        v0_10_0.finish(name)
        return resume(v0_10_0.extend, name)


def interrupt_search(name):
    with pytest.raises(Preempted):
        v0_10_0.search(name, interrupts=True)


def store_searches():
    store_runs("searches", v0_10_0.SEARCHES, interrupt_search, partial(resume_search, v0_10_0.search))


PARTS = {
    "interface": store_interface,
    "fits": lambda: store_exact_resumes("fits", v0_10_0.FITS, v0_10_0.fit, v0_8_0.MID_FIT),
    "asynchronous": lambda: store_inexact_resumes(
        "asynchronous", v0_9_0.ASYNCHRONOUS, v0_9_0.fit_asynchronously, v0_8_0.MID_FIT
    ),
    "records": lambda: store_runs("records", v0_10_0.RECORDS, v0_10_0.record, v0_10_0.replay),
    "generators": lambda: store_inexact_resumes(
        "generators", v0_10_0.GENERATORS, v0_10_0.fit_generator, v0_8_0.MID_FIT
    ),
    "rules": store_rules,
    "finished": store_finished,
    "keras": lambda: store_exact_resumes("keras", v0_10_0.KERAS_FITS, v0_10_0.fit_keras, v0_10_0.AFTER_BEST),
    "searches": store_searches,
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_10_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
