"""A run says what it computes on, and warns if it was allotted GPUs that torch does not see."""

import os

import pytest
import torch

import nnlo
from nnlo.logs import WARNED_ONCE, warn_once
from nnlo.manager import devices
from nnlo.reporting.advice import describe_carrier, describe_computing
from nnlo.runtime.accelerator import explain_missing_gpus, find_gpu_allotter

DATA = (torch.eye(2), torch.arange(2))


@pytest.fixture(autouse=True)
def outside_batch_jobs(monkeypatch):
    for name in list(os.environ):
        if name.startswith(("SLURM_", "LSB_", "JSM_", "PBS_")) or "VISIBLE_DEVICES" in name:
            monkeypatch.delenv(name)
    monkeypatch.setattr(devices, "count_devices", lambda: 0)
    monkeypatch.setattr(devices, "_was_given_cpu", False)
    WARNED_ONCE.clear()
    warn_once.cache_clear()


@pytest.mark.parametrize(
    ("variables", "allotter"),
    [
        ("SLURM_GPUS_ON_NODE=4 ROCR_VISIBLE_DEVICES=0,1,2,3", "Slurm"),
        ("SLURM_JOB_GPUS=0", "Slurm"),
        ("SLURM_GPUS_PER_NODE=a100:2", "Slurm"),
        ("SLURM_GPUS_PER_NODE=a100:0", None),
        ("SLURM_GPUS_ON_NODE=0 SLURM_JOB_GPUS=0", None),
        ("SLURM_GPUS_ON_NODE=4 CUDA_VISIBLE_DEVICES=", None),
        ("SLURM_GPUS_ON_NODE=4 ROCR_VISIBLE_DEVICES=0 HIP_VISIBLE_DEVICES=-1", None),
        ("SLURM_JOB_ID=7 CUDA_VISIBLE_DEVICES=0", None),
        ("LSB_JOBID=7 CUDA_VISIBLE_DEVICES_ORIG=2", "LSF"),
        ("JSM_NAMESPACE_RANK=0 CUDA_VISIBLE_DEVICES=0", "LSF"),
        ("LSB_JOBID=7", None),
        ("PBS_JOBID=7 CUDA_VISIBLE_DEVICES=GPU-5e1f", "PBS"),
        ("PBS_JOBID=7 PBS_GPUFILE=one", "PBS"),
        ("PBS_JOBID=7 PBS_GPUFILE=empty PBS_NGPUS=0", None),
    ],
)
def test_only_the_batch_systems_own_variables_show_an_allotment(monkeypatch, tmp_path, variables, allotter):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "one").write_text("node1-gpu0\n")
    (tmp_path / "empty").touch()
    for assignment in variables.split():
        monkeypatch.setenv(*assignment.split("="))
    assert find_gpu_allotter() == allotter


def fit(**options):
    model = torch.nn.Linear(2, 2)
    nnlo.fit(model, DATA, epochs=1, **options)
    nnlo.evaluate(model, DATA, **options)


def loop(**options):
    model = torch.nn.Linear(2, 2)
    with nnlo.init(**options) as run:
        loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*DATA))
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
        for _ in run.epochs(1):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(torch.nn.functional.cross_entropy(model(x), y))
                optimizer.step()


def search(**options):
    nnlo.search(lambda: torch.nn.Linear(2, 2), {"lr": (0.01, 0.1)}, DATA, DATA, trials=2, epochs=1, **options)


def search_function(**options):
    nnlo.search(lambda trial: 1.0, {"x": (0.0, 1.0)}, trials=2, **options)


@pytest.mark.parametrize(("options", "warnings"), [({}, 1), ({"device": "cpu"}, 0)])
@pytest.mark.parametrize("run", [fit, loop, search, search_function])
def test_a_run_names_the_cpu_and_warns_once_unless_that_is_chosen(monkeypatch, caplog, capsys, run, options, warnings):
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "2")
    run(**options)
    assert caplog.text.count("Slurm has given this job GPUs") == warnings
    assert caplog.text.count(torch.__version__) == warnings
    assert capsys.readouterr().err.count("computes on the CPU\n") == 1


def evaluate():
    nnlo.evaluate(torch.nn.Linear(2, 2), DATA)


def predict():
    nnlo.predict(torch.nn.Linear(2, 2), DATA[0])


@pytest.mark.parametrize("use", [evaluate, predict])
@pytest.mark.parametrize("train", [fit, loop])
def test_after_a_training_that_has_chosen_the_cpu_only_another_training_warns(monkeypatch, caplog, train, use):
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "2")
    train(device="cpu")
    use()
    assert "Slurm has given this job GPUs" not in caplog.text
    train()
    assert "Slurm has given this job GPUs" in caplog.text


@pytest.mark.parametrize("use", [evaluate, predict])
def test_using_a_model_without_a_training_warns(monkeypatch, caplog, use):
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "2")
    use()
    assert caplog.text.count("Slurm has given this job GPUs") == 1


@pytest.mark.parametrize(
    ("cuda", "hip", "words"), [("13.0", None, "CUDA 13.0: the driver may be too old"), (None, "6.4", "ROCm 6.4")]
)
def test_the_explanation_has_torchs_build(monkeypatch, cuda, hip, words):
    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.setattr(torch.version, "hip", hip)
    assert words in explain_missing_gpus()


def test_the_line_counts_the_gpus_and_names_the_library(monkeypatch):
    monkeypatch.setattr(torch.version, "hip", None)
    line = describe_computing(["NVIDIA A100"] * 8, f"gradients {describe_carrier('by nccl')}")
    assert line == "computes on 8 GPUs (NVIDIA A100), gradients by NCCL"
    assert describe_computing(["A100", "V100", "A100"]) == "computes on 3 GPUs (2 x A100, 1 x V100)"
    assert describe_carrier("") == "through the host and MPI"
