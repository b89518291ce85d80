"""--snapshots-per-epoch keeps the weights in every pattern, and leaves the training as it is."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import nnlo
from nnlo.comm.costs import Host
from nnlo.comm.virtual import VirtualWorld
from nnlo.training.snapshots import list_snapshots

DATA = (torch.randn(48, 4, generator=torch.Generator().manual_seed(0)), torch.arange(48) % 3)


@pytest.fixture(autouse=True)
def no_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nnlo.reporting.plots.style.has_matplotlib", lambda: False)


def train(shared: bool = False, val_data: Any = DATA, **options: Any) -> tuple[dict[str, Any], Any]:
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    world = VirtualWorld(3, hosts=[Host((0, 1, 2), 3)], direct=True) if shared else VirtualWorld(3)
    history = nnlo.fit(model, DATA, val_data, comm=world, verbose=False, **{"batch": 4, "epochs": 2, **options})
    return model.state_dict(), history


def read(folder: Path) -> dict[float, Any]:
    return {epoch: load_file(path) for epoch, path in list_snapshots(folder)}


@pytest.mark.parametrize(
    "options",
    [
        {"mode": "allreduce"},
        {"mode": "downpour", "synchronous": True},
        {"mode": "downpour", "synchronous": True, "shared": True, "val_data": None},
        {"mode": "dsgd"},
    ],
    ids=str,
)
def test_a_snapshot_has_the_weights_of_a_run_that_ends_there(options: dict[str, Any], tmp_path: Path) -> None:
    weights, history = train(output=tmp_path, trial_name="a", snapshots_per_epoch=2, **options)
    snapshots = read(tmp_path / "Linear_a_snapshots")
    plain, plain_history = train(**options)
    assert list(snapshots) == [0, 0.5, 1, 1.5, 2]
    torch.testing.assert_close([weights, snapshots[2]], [plain, plain], rtol=0, atol=0)
    torch.testing.assert_close(snapshots[0.5], dict(train(rounds=3, **options)[0]), rtol=0, atol=0)
    assert len(history["validations"]) == len(plain_history["validations"])
    assert "snapshots_per_epoch" not in plain_history["arguments"]


@pytest.mark.parametrize(
    "options", [{}, {"shared": True}, {"mode": "easgd"}, {"mode": "local", "sync_every": 2}], ids=str
)
def test_other_modes_keep_every_snapshot(options: dict[str, Any], tmp_path: Path) -> None:
    weights, _ = train(output=tmp_path, trial_name="a", snapshots_per_epoch=3, **options)
    snapshots = read(tmp_path / "Linear_a_snapshots")
    assert list(snapshots) == [round(part / 3, 4) for part in range(7)]
    torch.testing.assert_close(snapshots[2], dict(weights), rtol=0, atol=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"mode": "allreduce"}, {"synchronous": True}], ids=str)
def test_a_resumed_run_has_the_snapshots_of_a_whole_one(options: dict[str, Any], tmp_path: Path) -> None:
    options = {"output": tmp_path, "snapshots_per_epoch": 2, **options}
    train(trial_name="whole", **options)
    train(trial_name="first", epochs=1, checkpoint=tmp_path / "saved", **options)
    train(trial_name="second", restore=tmp_path / "saved", **options)
    whole = read(tmp_path / "Linear_whole_snapshots")
    torch.testing.assert_close(read(tmp_path / "Linear_second_snapshots"), whole, rtol=0, atol=0)
    train(trial_name="whole", epochs=1, overwrite=True, **options)
    assert list(read(tmp_path / "Linear_whole_snapshots")) == [0, 0.5, 1]
