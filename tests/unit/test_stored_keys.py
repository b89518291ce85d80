"""Only the code for storing and resuming knows the keys of a checkpoint, and a mode names its own options."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import nnlo
from nnlo.algos import Easgd, EasgdOptions, Gem, GemOptions
from nnlo.algos.base import AgreedOption
from nnlo.checkpoint.fingerprint import _mode_fingerprint, check_fingerprint
from nnlo.checkpoint.store import RECORD_FILE, SavedCheckpoint
from nnlo.errors import DataError, OptionsError
from nnlo.options import fields_of

ROOT = Path(__file__).parents[2]
KEEPERS = re.compile(
    r"nnlo/(storage/|migrations/|checkpoint/"
    r"(store|history_log|shards|state|restored|constants|fingerprint|schedule_changes|fit_schedule)\.py)"
)
#: A manifest, or a key within a `Tree` of the typed state.
RAW_ACCESS = re.compile(r"""\.manifest\b|(\.master|\.record|read_worker\(\w*\))(\.(?!weights)\w+)?(\[|\.get\()["']""")


def test_other_packages_read_checkpoints_as_typed_state() -> None:
    found = []
    for folder in ("nnlo", "drivers", "models"):
        for path in (ROOT / folder).rglob("*.py"):
            name = path.relative_to(ROOT).as_posix()
            if not KEEPERS.match(name):
                found += [f"{name}: {match[0]}" for match in RAW_ACCESS.finditer(path.read_text())]
    assert not found


def test_the_fingerprint_names_no_option_of_easgd_or_gem() -> None:
    tree = ast.parse((ROOT / "nnlo/checkpoint/fingerprint.py").read_text())
    words = set(re.findall(r"\w+", ast.unparse(tree).replace("-", "_")))
    names = {field.name for options in (EasgdOptions, GemOptions) for field in fields_of(options)}
    assert not {name for name in names & words if name.startswith(("elastic", "gem", "worker"))}


@pytest.mark.parametrize(
    ("algorithm", "stored"),
    [
        (Easgd(EasgdOptions(elastic_momentum=0.9)), {"worker_optimizer": "sgd", "elastic": True}),
        (Gem(GemOptions()), {"worker_optimizer": None, "elastic": False}),
        (Gem(GemOptions(gem_adaptive=True)), {"worker_optimizer": None, "elastic": False, "gem_adaptive": True}),
        (SimpleNamespace(must_agree=()), {"worker_optimizer": None, "elastic": False}),
        (
            SimpleNamespace(must_agree=(), options=SimpleNamespace(worker_optimizer="adam", elastic_momentum=0.5)),
            {"worker_optimizer": "adam", "elastic": True},
        ),
    ],
)
def test_modes_keep_the_fingerprints_of_releases(algorithm, stored) -> None:
    assert _mode_fingerprint(algorithm) == stored


def test_a_checkpoint_must_agree_with_a_declared_option() -> None:
    class Clipped(Gem):
        must_agree = (AgreedOption("gem_clip", "clip", "--gem-clip {}"),)

    modes = [Clipped(GemOptions(gem_clip=clip)) for clip in (1.0, 2.0)]
    saved, current = ({**_mode_fingerprint(mode), "files": ""} for mode in modes)
    check_fingerprint(Path("cp"), saved, saved, modes[0])
    with pytest.raises(OptionsError, match=r"had --gem-clip 1\.0, and this run has --gem-clip 2\.0"):
        check_fingerprint(Path("cp"), saved, current, modes[1])


@pytest.mark.parametrize("key", ["clock", "epoch_begun", "dealer", "stopping"])
def test_a_missing_key_is_named_in_one_line(key, tmp_path, monkeypatch) -> None:
    data = (torch.ones(8, 2), torch.ones(8, 1))
    options = {"loss": "mse", "batch": 4, "mode": "easgd", "verbose": False}
    nnlo.fit(torch.nn.Linear(2, 1), data, epochs=1, checkpoint=tmp_path / "cp", **options)
    read_tree = SavedCheckpoint.read_tree

    def read_without_key(saved: SavedCheckpoint, name: str) -> dict:
        return {stored: value for stored, value in read_tree(saved, name).items() if stored != key}

    monkeypatch.setattr(SavedCheckpoint, "read_tree", read_without_key)
    with pytest.raises(DataError, match=rf"not a checkpoint of this job .*KeyError: '{key}'"):
        nnlo.fit(torch.nn.Linear(2, 1), data, epochs=2, restore=tmp_path / "cp", **options)


@pytest.mark.parametrize("reason", [None, "enough"])
def test_a_pending_stop_keeps_its_reason(reason, tmp_path, monkeypatch) -> None:
    data = (torch.ones(8, 2), torch.ones(8, 1))
    options = {"loss": "mse", "batch": 4, "epochs": 2, "verbose": False}
    nnlo.fit(torch.nn.Linear(2, 1), data, checkpoint=tmp_path, checkpoint_interval=1, **options)
    read_tree = SavedCheckpoint.read_tree
    seen = []

    def read_with_stop(saved: SavedCheckpoint, name: str) -> dict:
        return read_tree(saved, name) | ({"stopping": True, "stop": reason} if name == RECORD_FILE else {})

    class Watcher(nnlo.Callback):
        def on_train_end(self, logs) -> None:
            seen.append((self.manager.stop_training, self.manager.stop_reason))

    monkeypatch.setattr(SavedCheckpoint, "read_tree", read_with_stop)
    nnlo.fit(torch.nn.Linear(2, 1), data, restore=tmp_path / "000001", callbacks=[Watcher()], **options)
    assert seen == [(True, reason)]
