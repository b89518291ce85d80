"""Writes v0_1_0_second/. It was run with commit a72b3e98, and only that commit may write these files:

python -m tests.released.make_v0_1_0_second
"""

import contextlib

import torch

from nnlo.errors import Preempted
from tests.released import v0_1_0_second
from tests.released.make_format1 import check_release, read_folder, scratch_folder, store_archive
from tests.released.make_format2_interface import RELEASE
from tests.released.make_interface import as_lines
from tests.released.trainings import MID_EPOCH


def main():
    check_release(RELEASE)
    torch.set_num_threads(1)
    files = {}
    results = {}
    for name in v0_1_0_second.FITS:
        with scratch_folder():
            with contextlib.suppress(Preempted):
                v0_1_0_second.fit(name, interrupt_at=MID_EPOCH, checkpoint="checkpoint", keep=1)
            files |= read_folder("checkpoint", f"{name}/checkpoint")
            results[name] = v0_1_0_second.fit(
                name, checkpoint="checkpoint", restore="auto", output="run", trial_name="stored"
            )
            if name in ("plain_torch", "keras_one_process"):
                outputs = read_folder("run", f"{name}/run")
                files |= {path: content for path, content in outputs.items() if not path.endswith(".json")}
    v0_1_0_second.FOLDER.mkdir(exist_ok=True)
    store_archive("files", files, v0_1_0_second.FOLDER)
    (v0_1_0_second.FOLDER / "expected.json").write_text(as_lines(results) + "\n")


if __name__ == "__main__":
    main()
