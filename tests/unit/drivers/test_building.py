"""The driver builds a file's model before the set-up, to ask it for an optimizer of Keras."""

from pathlib import Path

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


def test_a_torch_model_is_built_once_and_trains_as_if_it_were_built_in_the_set_up(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(MODEL_FILE)
    flags = ["--model", "net.py", "--batch", "2", "--epochs", "2", "--trial-name"]
    TrainingDriver.train([*flags, "asked"])
    assert Path("builds").read_text() == "x"
    TrainingDriver.train([*flags, "named", "--optimizer", "adam"])
    assert same_bits(load_file("net_asked_weights.safetensors"), load_file("net_named_weights.safetensors"))
