"""Importing nnlo leaves the process alone; the commands and `train()` are what tunes it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

NOTEBOOK = """
import gc, sys
def settings():
    return sys.excepthook, sys.exit, gc.isenabled(), gc.get_freeze_count()
before = settings()
import nnlo
assert settings() == before and "torch" not in sys.modules

import numpy as np, torch
from nnlo import Algo, Callback, ModelPytorch, MPIManager
def marked():
    methods = [getattr(torch.optim.Optimizer, name) for name in ("add_param_group", "state_dict", "load_state_dict")]
    return any(hasattr(getattr(method, "__wrapped__", None), "__dynamo_disable") for method in methods)
algo = Algo("adam", loss="MSE")
assert settings() == before and not marked()

import h5py
with h5py.File("data.h5", "w") as file:
    file["features"] = file["labels"] = np.ones((8, 1), np.float32)
with open("linear.py", "w") as file:
    file.write("import torch\\ndef get_model(): return torch.nn.Linear(1, 1)")
frozen = []
class Probe(Callback):
    def on_train_begin(self, *logs):
        frozen.append(gc.get_freeze_count() > 0)
builder = ModelPytorch(None, source="linear.py")
MPIManager(None, nnlo.H5Data(batch_size=4), algo, builder, 1, ["data.h5"], None, callbacks=[Probe()]).train()
assert frozen == [True]
assert settings() == before and not marked() and "torch._dynamo" not in sys.modules
"""

SCRIPT = """
import gc
import nnlo.drivers.GetData
assert gc.isenabled() and gc.get_freeze_count() > 50_000
class Ends:
    def __del__(self):
        print("ended", file=result)
result = open("result.txt", "w")
own = Ends()
print("all of it", file=result)
"""


@pytest.mark.slow
def test_imports_and_a_training_leave_the_process_as_it_was(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", NOTEBOOK], cwd=tmp_path, check=True)


def test_the_exception_hook_is_installed_if_several_ranks_were_launched(tmp_path: Path) -> None:
    program = "import sys, nnlo; sys.exit(sys.excepthook is not sys.__excepthook__)"
    for ranks in (1, 2):
        environment = {**os.environ, "PMI_SIZE": str(ranks)}
        ended = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment)
        assert ended.returncode == ranks - 1


@pytest.mark.slow
def test_a_driver_freezes_torch_and_files_left_open_are_still_written(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "own.py"], cwd=tmp_path, check=True)
    assert "all of it\n" in (tmp_path / "result.txt").read_text()
