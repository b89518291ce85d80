"""If a run has waited for its data, the line of times says what would help."""

from __future__ import annotations

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.manager import rank_zero
from nnlo.reporting import advice
from nnlo.reporting.profiling.timeline import PARTS, is_reading_long

FEATURES = 4096
GZIP = {"compression": "gzip", "chunks": (8, FEATURES)}
PLAIN = "store the files without compression"


def write_file(folder, storage):
    with h5py.File(folder / "a.h5", "w") as file:
        file.create_dataset("features", data=np.ones((32, FEATURES), "f4"), **storage)
        file["labels"] = np.arange(32) % 2
    return folder / "a.h5"


def read_line_of_times(capsys, data, **options):
    nnlo.fit(nn.Linear(FEATURES, 2), data, epochs=1, verbose=True, **options)
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "time spent" in line]
    return line


@pytest.fixture
def long_wait(monkeypatch):
    monkeypatch.setattr(rank_zero, "is_reading_long", lambda parts: True)


@pytest.mark.parametrize(
    ("storage", "options", "advice"),
    [
        (GZIP, {}, "give each rank more cores (gzip was decoded by "),
        (GZIP, {"read_threads": 1}, f"raise `read_threads` (gzip was decoded by 1 thread), or {PLAIN}"),
        (GZIP, {"read_threads": 0}, "leave out read_threads=0"),
        (GZIP | {"chunks": (1, 64)}, {}, f"{PLAIN}, or store 'features' with chunks=(16, 4096)"),
        ({"compression": "lzf", "shuffle": True}, {}, f"{PLAIN}, or with gzip, which nnlo decodes on all cores"),
        ({}, {}, "copy the files to a local disk with `cache_data`"),
    ],
)
def test_the_advice_follows_how_the_files_are_stored(long_wait, capsys, tmp_path, storage, options, advice):
    line = read_line_of_times(capsys, write_file(tmp_path, storage), batch=8, **options)
    assert f"; to wait less for data, {advice}" in line
    write_file(tmp_path, {})  # which fails if the advice has left the file open


@pytest.mark.parametrize("storage", [GZIP, {}])
def test_a_function_of_the_user_is_named_first(long_wait, capsys, tmp_path, storage):
    data = nnlo.H5Data(8, ("features", np.sqrt))
    data.set_file_names([str(write_file(tmp_path, storage))])
    assert "; to wait less for data, move the work of the function" in read_line_of_times(capsys, data)


def test_a_dataset_is_advised_loader_processes(long_wait, capsys):
    samples = [(torch.ones(FEATURES), number % 2) for number in range(16)]
    assert "raise num_workers" in read_line_of_times(capsys, DataLoader(samples, 8))


def test_a_file_that_has_gone_does_not_fail_the_job(long_wait, capsys, tmp_path, monkeypatch):
    path = write_file(tmp_path, GZIP)

    def advise_late(job, plan):
        plan.source.data.close_files()
        path.unlink()
        return advice.advise_on_reading(job, plan)

    monkeypatch.setattr(rank_zero, "advise_on_reading", advise_late)
    assert "to wait less" not in read_line_of_times(capsys, path, batch=8)


@pytest.mark.parametrize(("data", "compute", "expected"), [(3, 7, True), (3, 30, False), (0.5, 0.1, False)])
def test_only_a_long_wait_gets_advice(data, compute, expected):
    assert is_reading_long(dict.fromkeys(PARTS, 0.0) | {"data": data, "compute": compute}) == expected
