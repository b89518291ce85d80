"""Jobs of --predict that share a folder, over real mpirun."""

from __future__ import annotations

import os

import h5py
import numpy as np
import pytest
import torch

from tests.mpi.launch import Job, launch
from tests.support.driving import write_h5

pytestmark = pytest.mark.slow

MODEL_FILE = """
import os, time, torch

def get_model():
    return torch.nn.Linear(4, 2)

def predict_step(model, x):
    if "HANGS" in os.environ and x.any():
        open("hangs", "w").close()
        time.sleep(300)
    return model(x)
"""


def command(file, *flags):
    model = ["--model", "net.py", "--weights", "w.pt"]
    return ["TrainingDriver", *model, "--batch", "1", "--output", "out", "--predict", file, *flags]


def test_a_running_job_keeps_its_names_and_a_killed_one_does_not(tmp_path):
    (tmp_path / "net.py").write_text(MODEL_FILE)
    torch.save(torch.nn.Linear(4, 2).state_dict(), tmp_path / "w.pt")
    features = np.zeros((40, 4), "float32")
    features[-1] = 1  # so that the job hangs with a half-written file
    for name in ("a.h5", "b.h5"):
        write_h5(tmp_path / name, features=features)
    with Job(2, command("a.h5"), cwd=tmp_path, env={"HANGS": "1"}) as first:
        first.wait_until((tmp_path / "hangs").exists)
        refused = launch(2, command("a.h5", "--overwrite"), cwd=tmp_path)
        assert refused.code == 2, refused
        assert refused.stderr.count("out/a_predictions.h5: another job is writing there") == 1, refused
        other = launch(1, command("b.h5"), cwd=tmp_path)
        assert other.code == 0, other
    assert len(list(tmp_path.glob("out/.nnlo*"))) == 3  # its lock, its list and its unfinished file
    repeated = launch(2, command("a.h5"), cwd=tmp_path)
    assert repeated.code == 0, repeated
    assert sorted(os.listdir(tmp_path / "out")) == ["a_predictions.h5", "b_predictions.h5"]
    with h5py.File(tmp_path / "out" / "a_predictions.h5") as file:
        assert file["predictions"].shape == (40, 2)
