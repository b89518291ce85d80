"""Writes format2/. Run it again only as long as format 2 is not released:

python -m tests.released.make_format2
"""

import contextlib
import io
import json
import tarfile

import torch

from nnlo.errors import Preempted
from tests.released import trainings
from tests.released.make_format1 import read_folder, scratch_folder

FORMAT2 = trainings.FORMAT1.with_name("format2")
#: The data fit into the shuffle buffer of the first, but not into that of the second.
NAMES = ("one_buffer", "synchronous")
EPOCHS = 4


def make_checkpoints():
    """Store the first checkpoint, to whose history the third has appended, and the third, from mid-epoch."""
    files = {}
    results = {}
    for name in NAMES:
        training = trainings.CHECKPOINTS[name]
        with scratch_folder():
            options = {"checkpoint": "checkpoint", "checkpoint_interval": 1, "keep": 3}
            with contextlib.suppress(Preempted):
                trainings.train(training, epochs=EPOCHS, interrupt_at=2 * trainings.SAMPLES + 56, **options)
            for number in ("000001", "000003"):
                files |= read_folder(f"checkpoint/{number}", f"{name}/{number}")
                results[f"{name}/{number}"] = trainings.train(training, epochs=EPOCHS, restore=f"checkpoint/{number}")
    FORMAT2.mkdir(exist_ok=True)
    with tarfile.open(FORMAT2 / "checkpoints.tar.xz", "w:xz") as tar:
        for path, content in files.items():
            member = tarfile.TarInfo(path)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    (FORMAT2 / "expected.json").write_text(json.dumps(results) + "\n")


if __name__ == "__main__":
    torch.set_num_threads(1)
    make_checkpoints()
