"""The parts of `nnlo doctor --train` that need no ranks: its measure of a difference, the versions and the drivers."""

import math

import pytest
import torch

from nnlo.doctor import hosts, software
from nnlo.doctor.hosts import RankInfo
from nnlo.doctor.reference import DoctorTask
from nnlo.doctor.training import measure_difference
from nnlo.doctor.verdict import WARN
from nnlo.runtime.mpi_library import MpiLibrary

NVIDIA = "NVRM version: NVIDIA UNIX x86_64 Kernel Module  550.54.15  Tue Mar  5 22:23:56 UTC 2024\nGCC version: 11.4.0"


@pytest.fixture
def kernel(tmp_path, monkeypatch):
    """A folder that stands for the kernel's files of GPU drivers."""
    for name, file in {"NVIDIA_VERSION": "nvidia", "AMD_MODULE": "amdgpu", "AMD_DEVICE": "kfd"}.items():
        monkeypatch.setattr(software, name, tmp_path / file)
    return tmp_path


def test_a_difference_is_measured_against_the_update_of_its_own_tensor():
    initial = {"large": torch.zeros(1), "small": torch.tensor([100.0])}
    reference = {"large": torch.tensor([1000.0]), "small": torch.tensor([101.0])}
    assert measure_difference(reference, reference, initial) == 0
    assert measure_difference(reference | {"small": torch.tensor([101.5])}, reference, initial) == 0.5
    assert measure_difference(reference | {"small": torch.tensor([math.nan])}, reference, initial) == math.inf


def test_the_parts_of_the_ranks_make_up_the_global_batches(tmp_path):
    task = DoctorTask(tmp_path, torch.float32, steps=4, batch=6)
    task.write_files()
    whole = [features for features, _ in task.read_batches(0, 1)]
    by_rank = [[features for features, _ in task.read_batches(rank, 3)] for rank in range(3)]
    assert len(whole) == 4
    torch.testing.assert_close([torch.cat(parts) for parts in zip(*by_rank, strict=True)], whole, rtol=0, atol=0)


def test_the_versions_for_a_report_on_nvidia(kernel, monkeypatch):
    (kernel / "nvidia").write_text(NVIDIA)
    monkeypatch.setattr("torch.version.cuda", "12.4")
    monkeypatch.setattr("torch.version.hip", None)
    monkeypatch.setattr("torch.distributed.is_nccl_available", lambda: True)
    monkeypatch.setattr("torch.cuda.nccl.version", lambda: (2, 21, 5))
    found = software.check_libraries(MpiLibrary("Open MPI v5.0.3, package: x")).found
    assert found == "NVIDIA driver 550.54.15, CUDA 12.4, NCCL 2.21.5, Open MPI v5.0.3"


def test_the_versions_for_a_report_on_amd(kernel, monkeypatch):
    (kernel / "amdgpu").mkdir()
    (kernel / "amdgpu" / "version").write_text("6.8.5\n")
    monkeypatch.setattr("torch.version.hip", "6.2.4")
    monkeypatch.setattr("torch.distributed.is_nccl_available", lambda: True)
    monkeypatch.setattr("torch.cuda.nccl.version", lambda: (2, 20, 5))
    found = software.check_libraries(MpiLibrary("MPICH Version: 4.2.0")).found
    assert found == "AMD driver 6.8.5, ROCm 6.2.4, RCCL 2.20.5, MPICH 4.2.0"


@pytest.mark.parametrize(("file", "vendor"), [("kfd", "AMD"), ("amdgpu", "AMD"), ("nvidia", "NVIDIA")])
def test_gpus_that_torch_cannot_use_are_noticed(kernel, monkeypatch, file, vendor):
    (kernel / file).touch()
    monkeypatch.setattr("torch.accelerator.is_available", lambda: False)
    monkeypatch.setattr("torch.version.cuda", "13.0")
    monkeypatch.setattr("torch.version.hip", None)
    verdict = hosts.check_gpus([RankInfo.of_this_process()])
    assert verdict.status == WARN
    assert verdict.found.endswith(f" has {vendor}'s driver, and torch sees no GPU")
    assert "is built for CUDA 13.0" in verdict.fix


def test_allotted_gpus_are_noticed_without_a_driver(monkeypatch):
    """As in a container that was started without the GPUs."""
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "4")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    verdict = hosts.check_gpus([RankInfo("a", [0], 1, 0, [])])
    assert verdict.found == "Slurm has given this job GPUs, and torch sees none"
