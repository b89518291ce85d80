"""Writes v0_11_0/. It was run with commit eee28cd6, version 0.11.0, and only that commit may write these files:

python -m tests.released.make_v0_11_0 [interface] [fits] [large_samples] [records]
"""

import json
import sys
from functools import partial
from pathlib import Path

import torch

from tests.released import (
    make_format2_interface,
    make_interface,
    make_v0_1_0_third,
    make_v0_2_0,
    make_v0_10_0,
    v0_11_0,
)
from tests.released.make_format1 import check_release
from tests.released.make_v0_3_0 import resume
from tests.released.make_v0_9_0 import interrupt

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


PARTS = {
    "interface": store_interface,
    "fits": lambda: store_buffered("fits", v0_11_0.FITS, v0_11_0.fit),
    "large_samples": lambda: store_buffered("large_samples", v0_11_0.LARGE_FITS, v0_11_0.fit_large_samples),
    "records": lambda: store_runs("records", v0_11_0.RECORDS, v0_11_0.record, v0_11_0.replay),
}

if __name__ == "__main__":
    check_release(RELEASE)
    torch.set_num_threads(1)
    v0_11_0.FOLDER.mkdir(exist_ok=True)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
