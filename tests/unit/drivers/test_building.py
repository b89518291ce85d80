"""The driver builds a file's model before the set-up, to ask it for an optimizer of Keras."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from nnlo.drivers import TrainingDriver
from tests.support.jobs import same_bits

MODEL_FILE = """
import torch

def get_model():
    with open("builds", "a") as file:
        file.write("x")
    return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.Dropout(), torch.nn.LazyLinear(2))

get_datasets = lambda: (torch.utils.data.TensorDataset(torch.eye(2), torch.arange(2)), None)
"""


@pytest.mark.parametrize(("uses_gpu", "builds"), [(False, "x"), (True, "xx")])
def test_a_torch_model_is_built_again_only_if_it_may_lie_on_another_gpu(uses_gpu, builds, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.resolve.stored_model.is_accelerator_in_use", lambda: uses_gpu)
    Path("net.py").write_text(MODEL_FILE)
    flags = ["--model", "net.py", "--batch", "2", "--epochs", "2", "--trial-name"]
    TrainingDriver.train([*flags, "asked"])
    assert Path("builds").read_text() == builds
    TrainingDriver.train([*flags, "named", "--optimizer", "adam"])
    assert same_bits(load_file("net_asked_weights.safetensors"), load_file("net_named_weights.safetensors"))
