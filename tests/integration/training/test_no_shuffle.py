"""`shuffle=False` trains on the samples in their order."""

from __future__ import annotations

import pytest
from torch.utils.data import DataLoader, WeightedRandomSampler

from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.driving import prepare_folder, run_driver
from tests.support.in_order import SAMPLES, X, Y, assert_plain_steps, fit, write_files


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Several windows, which do not stay in memory."""
    monkeypatch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", 200)
    monkeypatch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)
    return write_files(tmp_path)


@pytest.mark.parametrize("form", ["files", "arrays", "dataset"])
def test_one_process(form, files):
    data = {"files": files, "arrays": (X, Y), "dataset": SAMPLES}[form]
    assert_plain_steps(fit(data, batch=4), 4)


@pytest.mark.parametrize(
    "options",
    [
        {"batch": 4, "mode": "allreduce", "preload_data": 1},
        {"batch": 4, "synchronous": True},
        {"batch": 12, "split_batches": True},
    ],
)
def test_three_workers_resume_within_an_epoch(options, files, tmp_path):
    folder = tmp_path / "checkpoints"
    fit(files, comm=VirtualWorld(4), rounds=2, checkpoint=folder, **options)
    assert_plain_steps(fit(files, comm=VirtualWorld(4), restore=folder, **options), 12)


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_run_resumes_only_in_its_own_order(shuffle, files, tmp_path):
    fit(files, shuffle=shuffle, rounds=1, checkpoint=tmp_path / "checkpoints")
    with pytest.raises(OptionsError, match="the samples in their order"):
        fit(files, shuffle=not shuffle, restore=tmp_path / "checkpoints")


@pytest.mark.parametrize("options", [{"shuffle": True}, {"sampler": WeightedRandomSampler([1, 1], 4)}])
def test_a_loader_with_another_order_is_refused(options):
    with pytest.raises(OptionsError, match="shuffle=False does not go with a"):
        fit(DataLoader(SAMPLES, 4, **options))


def test_a_loader_is_not_shuffled(caplog):
    assert_plain_steps(fit(DataLoader(SAMPLES, 4), shuffle=True), 4)
    assert "has no effect on a DataLoader" in caplog.text


def test_the_flag(tmp_path, monkeypatch):
    prepare_folder(tmp_path, monkeypatch)
    assert run_driver("--no-shuffle")["arguments"]["shuffle"] is False
