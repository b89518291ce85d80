"""Writes format2/order/, from the inputs of format1/. Once format 2 is released, these files are never written again:

python -m tests.released.make_format2_order
"""

import contextlib
import json
import shutil

import torch

from nnlo.errors import Preempted
from tests.released import trainings
from tests.released.make_format1 import read_folder, read_portable, scratch_folder

FORMAT2 = trainings.FORMAT1.with_name("format2") / "order"
CHECKPOINTED = trainings.CHECKPOINTS["synchronous"]
RECORDED = trainings.RECORDS["asynchronous"]


def main():
    torch.set_num_threads(1)
    FORMAT2.mkdir(parents=True, exist_ok=True)
    with scratch_folder():
        with contextlib.suppress(Preempted):
            trainings.train(CHECKPOINTED, interrupt_at=trainings.MID_EPOCH, checkpoint="checkpoint")
        read_folder("checkpoint", "checkpoint")  # refuses absolute paths
        shutil.make_archive(str(FORMAT2 / "checkpoint"), "xztar", base_dir="checkpoint", owner="root", group="root")
        expected = {
            "checkpoint": trainings.train(CHECKPOINTED, checkpoint="checkpoint", restore="auto"),
            "record": trainings.train(RECORDED, record="run.record"),
        }
        (FORMAT2 / "run.record").write_bytes(read_portable("run.record"))
    (FORMAT2 / "expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    main()
