"""A file that is replaced keeps its permissions, and a symbolic link is written through."""

import errno
import os
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import nnlo
from nnlo.storage.io.atomic import atomic_write, try_overwrite
from nnlo.storage.io.weights import save_safetensors


def read_mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def make_link(link: Path, folder: Path, mode: int = 0o600) -> Path:
    """Put a link to an earlier file in another folder at `link`; returns that file."""
    folder.mkdir(exist_ok=True)
    target = folder / f"{len(os.listdir(folder))}"
    target.write_text("earlier")
    target.chmod(mode)
    link.unlink(missing_ok=True)
    link.symlink_to(os.path.relpath(target, link.parent))
    return target


def test_a_run_overwrites_its_files_behind_their_links(tmp_path):
    def train():
        model = torch.nn.Linear(2, 2)
        data = torch.eye(2), torch.arange(2)
        nnlo.fit(model, data, epochs=1, batch=2, output=tmp_path / "out", trial_name="t", csv=True, overwrite=True)
        return model

    train()
    targets = {path: make_link(path, tmp_path / "store", 0o640) for path in (tmp_path / "out").glob("Linear_t_*")}
    model = train()
    for link, target in targets.items():
        assert link.is_symlink() and read_mode(target) == 0o640, link
        assert not target.read_bytes().startswith(b"earlier"), link
    assert torch.equal(load_file(tmp_path / "out/Linear_t_weights.safetensors")["weight"], model.weight)
    assert len(os.listdir(tmp_path / "store")) == len(targets)


def test_the_unfinished_file_is_private(tmp_path):
    make_link(tmp_path / "w.safetensors", tmp_path / "store")
    with atomic_write(tmp_path / "w.safetensors") as temporary:
        assert (read_mode(temporary), temporary.suffix) == (0o600, ".safetensors")
        save_safetensors({"weight": torch.ones(1)}, temporary)
        assert read_mode(temporary) == 0o600


@pytest.mark.parametrize(("failures", "content"), [(1, "later"), (2, "earlier")])
def test_a_full_disk_costs_neither_the_mode_nor_the_link(tmp_path, failures, content):
    path = tmp_path / "w"
    target = make_link(path, tmp_path / "store", 0o640)
    errors = [OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))] * failures

    def write():
        with atomic_write(path) as temporary:
            temporary.write_text("later")
            if errors:
                raise errors.pop()

    try_overwrite(write)
    assert (path.is_symlink(), target.read_text(), read_mode(target)) == (True, content, 0o640)


def test_a_pipe_behind_a_link_stays(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "w").symlink_to("pipe")
    with atomic_write(tmp_path / "w") as temporary:
        temporary.write_text("later")
    assert (tmp_path / "pipe").is_fifo()
