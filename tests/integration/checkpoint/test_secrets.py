"""No file of a job has its secrets, and the job can still be resumed and its model rebuilt."""

import json
import subprocess
from pathlib import Path

import pytest
import torch

import nnlo
from nnlo.cli.training import command
from nnlo.errors import OptionsError
from nnlo.model import load_model
from nnlo.optimize.training.command import build_command
from nnlo.resolve.stored_model import make_builder
from nnlo.resolve.training import build_manager
from nnlo.text.redaction import mask
from tests.support.driving import write_h5

MODEL_FILE = """
import os, torch

def get_model(token, hub=os.environ["HUB"], note="madeup-note", tokenizer="a", trust_remote_code=False, extra=None):
    return torch.nn.Linear(4, 2)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HUB", "madeup-hub")
    Path("net.py").write_text(MODEL_FILE)
    write_h5("d.h5", features=torch.eye(4).numpy(), labels=[0, 1, 0, 1])


def train(params, epochs=1):
    flags = "--model net.py --train-data d.h5 --batch 2 --output out --trial-name t --checkpoint out/cp --restore auto"
    options = command().parse([*flags.split(), "--overwrite", "--epochs", str(epochs), "--model-params", params])
    return build_manager(command(), options, None, verbose=False).train()


def rebuild(**params):
    options = command().parse(["--weights", "out/net_t_weights.pt", "--predict", "d.h5"])
    return make_builder(None, load_model("net.py"), {**options, "model_params": params}, params).params


def find_leaks():
    return [path for path in Path("out").rglob("*") if path.is_file() and b"madeup" in path.read_bytes()]


def test_a_job_resumes_with_rotated_secrets(monkeypatch, caplog):
    train("token=madeup-one")
    monkeypatch.setenv("HUB", "madeup-other")
    assert train("token=madeup-two", epochs=2)["restored"]
    assert "one value of hub, token" in caplog.text
    assert find_leaks() == []


def test_a_secret_of_the_environment_is_hidden_under_any_name(monkeypatch, caplog):
    monkeypatch.setenv("HF_TOKEN", "madeup-value")
    train("token=1,extra=madeup-value")
    assert train("token=1,extra=madeup-value", epochs=2)["restored"]
    assert "one value of" not in caplog.text
    assert find_leaks() == []
    with pytest.raises(OptionsError, match="add extra to --model-params"):
        rebuild()
    assert rebuild(extra="madeup-value")["extra"] == "madeup-value"
    assert "NNLO_EXTRA" in build_command({}, {"extra": "madeup-value"}, ["extra"])


def test_a_secret_is_hidden_as_the_key_of_a_mapping(monkeypatch, caplog):
    def train_with(secret, quota=5, epochs=1):
        monkeypatch.setenv("HF_TOKEN", secret)
        return train(json.dumps({"token": 1, "extra": {"a": 1, secret: {"quota": quota}}}), epochs)

    train_with("madeup-one")
    assert train_with("madeup-two", epochs=2)["restored"]
    assert "one value of extra" in caplog.text
    assert find_leaks() == []
    with pytest.raises(OptionsError, match="give the same model"):
        train_with("madeup-two", quota=6, epochs=3)
    with pytest.raises(OptionsError, match="add extra to --model-params"):
        rebuild()


def test_a_secret_is_hidden_as_the_name_of_a_parameter_and_as_a_key_of_a_default(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "madeup-value")
    Path("net.py").write_text(MODEL_FILE.replace("extra=None", 'extra={os.environ["HUB"]: 1}, **more'))
    train('{"token": 1, "madeup-value": 2}')
    assert train('{"token": 1, "madeup-value": 2}', epochs=2)["restored"]
    assert find_leaks() == []


def test_secret_keys_stay_apart_and_name_no_variable(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "madeup-value")
    quotas = {"madeup-value": "https://me:madeup-one@a.example", "https://me:madeup-two@b.example": 1}
    line = build_command({}, {"model_params": {"quotas": quotas}}, [])
    assert "madeup" not in line.lower() and "NNLO_ENTRY_1" in line and "NNLO_ENTRY_2" in line
    masked = mask({"https://me:madeup-one@a.example": 1, "https://me:madeup-two@a.example": 2})
    assert "madeup" not in str(masked) and list(masked.values()) == [1, 2]


def test_predicting_asks_for_a_secret():
    train("token=madeup-one")
    with pytest.raises(OptionsError, match="add token to --model-params"):
        rebuild()


def test_predicting_takes_a_rotated_secret_from_the_environment(monkeypatch, caplog):
    train("token=1")
    monkeypatch.setenv("HUB", "madeup-other")
    assert rebuild() == {"token": 1}
    assert "had another hub" in caplog.text


def test_weights_give_no_permission(caplog):
    train('{"token": "a", "tokenizer": "b", "trust_remote_code": true, "extra": {"weights_only": false}}')
    with pytest.raises(OptionsError, match="holds a permission: add extra to --model-params"):
        rebuild(token="c")
    assert rebuild(token="c", extra={}) == {"token": "c", "tokenizer": "b", "extra": {}}
    assert "another trust_remote_code" in caplog.text


@pytest.mark.slow
def test_a_search_resumes_with_a_rotated_constant():
    tokens = []

    def objective(trial):
        tokens.append(trial.params["token"])
        return trial.params["x"]

    for trials, token in enumerate(["madeup-one", "madeup-two"], 1):
        space = {"x": [1, 2], "token": [token]}
        nnlo.search(objective, space, trials=trials, checkpoint="out", opt_restore=True, hyper_opt="random")
    assert tokens == ["madeup-one", "madeup-two"]
    assert find_leaks() == []


def test_the_best_command_takes_secrets_from_variables():
    line = build_command({"token": "madeup", "n": 2}, {}, ["token", "n"])
    said = subprocess.check_output(["/bin/sh", "-c", f"echo {line}"], env={"NNLO_TOKEN": "new"}, text=True)
    assert said == "TrainingDriver --model-params token=new,n=2\n"
