"""A tiny experiment with a model file and data files, in the current folder."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from nnlo.experiments.results import read_result

MODEL = "import torch\n\n\ndef get_model():\n    return torch.nn.Linear(4, 3)\n"


def write_study(runs, **settings):
    """Write study.yaml, and the model and data unless they are there."""
    if not Path("net.py").exists():
        Path("net.py").write_text(MODEL)
    for seed, name in enumerate(("train.h5", "val.h5", "test.h5")):
        if not Path(name).exists():
            features = np.random.default_rng(seed).normal(size=(40, 4)).astype("float32")
            with h5py.File(name, "w") as file:
                file["features"] = features
                file["labels"] = features[:, :3].argmax(1)
    common = {"model": "net.py", "train_data": "train.h5", "val_data": "val.h5", "workers": 2, "batch": 10, "epochs": 1}
    given = {name: value for name, value in (common | settings).items() if value is not None}
    Path("study.yaml").write_text(json.dumps({"experiment": given, "runs": runs}))


def assert_test_score_of_saved_weights(folder, stem):
    """The run's test score is what plain torch computes from its file of weights."""
    model = torch.nn.Linear(4, 3)
    model.load_state_dict(load_file(folder / "weights" / f"{stem}.safetensors"))
    with h5py.File("test.h5") as file:
        outputs = model(torch.tensor(file["features"][:])).detach()
        labels = torch.tensor(file["labels"][:])
    expected = {
        "test_loss": torch.nn.functional.cross_entropy(outputs, labels).item(),
        "test_acc": (outputs.argmax(1) == labels).float().mean().item(),
    }
    assert read_result(folder / "runs" / f"{stem}.json").test_figures == pytest.approx(expected, rel=1e-5)
