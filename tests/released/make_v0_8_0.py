"""Writes v0_8_0/. It was run with commit 3b7783d3, version 0.8.0, and only that commit may write these files:

python -m tests.released.make_v0_8_0 [interface] [fits] [records] [loops]
"""

import sys
from functools import partial

import pytest
import torch

from nnlo.errors import Preempted
from tests.released import make_format2_interface, make_interface, make_v0_1_0_third, make_v0_2_0, v0_7_0, v0_8_0
from tests.released.make_format1 import check_release
from tests.released.make_v0_3_0 import resume
from tests.released.make_v0_7_0 import finish_loop, interrupt_loop

RELEASE = "3b7783d3"
EARLIER = ("format1", "format2", "v0_1_0_third", "v0_2_0", "v0_3_0", "v0_4_0", "v0_5_0", "v0_6_0", "v0_7_0")


def store_interface():
    make_interface.NAMES["nnlo.errors"] += " FileSystemError"
    earlier = [v0_8_0.FOLDER.with_name(name) for name in EARLIER]
    make_format2_interface.store_changes(make_v0_2_0.describe_names(), earlier, v0_8_0.FOLDER)


def interrupt_fit(name):
    with pytest.raises(Preempted):
        v0_8_0.fit(name, v0_8_0.MID_FIT)


store_runs = partial(make_v0_1_0_third.store_runs, folder=v0_8_0.FOLDER)
PARTS = {
    "interface": store_interface,
    "fits": lambda: store_runs("fits", v0_8_0.FITS, interrupt_fit, partial(resume, v0_8_0.fit)),
    "records": lambda: store_runs("records", v0_8_0.RECORDS, v0_8_0.record, v0_8_0.replay),
    "loops": lambda: store_runs("loops", v0_7_0.LOOPS, interrupt_loop, partial(resume, finish_loop)),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_8_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
