"""Every page of the documentation does what it says: its commands and its Python run, over real mpirun."""

from __future__ import annotations

import json
import uuid
from pathlib import Path

import pytest
import torch

from nnlo.data.prepare import prepare
from tests.mpi.launch import MARKER, forking_prefix
from tests.support.pages import Block, Reader, blocks_of

DOCS = Path(__file__).parents[2] / "docs"
#: test_deploy_page.py follows this page.
DEPLOY_PAGE = DOCS / "howto" / "deploy.md"
PAGES = sorted(
    path
    for path in DOCS.rglob("*.md")
    if path != DEPLOY_PAGE and any(block.language in ("sh", "python") for block in blocks_of(path.read_text()))
)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for prepared data that holds the digits and no MNIST."""
    folder = tmp_path_factory.mktemp("data")
    prepare("digits", folder)
    return folder


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(DOCS)))
def test_a_reader_gets_through(page: Path, home: Path, tmp_path: Path) -> None:
    """Commands and scripts start as forks, except on the first page."""
    first = [] if page == DOCS / "index.md" else [forking_prefix() / "bin"]
    Reader(tmp_path, {"NNLO_DATA": str(home), "MPLBACKEND": "Agg", MARKER: uuid.uuid4().hex}, first).follow(page)


def test_the_commands_of_the_readme_run(home: Path, tmp_path: Path) -> None:
    reader = Reader(tmp_path, {"NNLO_DATA": str(home), MARKER: uuid.uuid4().hex}, [forking_prefix() / "bin"])
    readme = DOCS.with_name("README.md").read_text()
    blocks = [block for block in blocks_of(readme) if block.language == "sh" or block.title]
    split, downpour, from_lists, script, from_script, search = (block for block in blocks if block.mark != "not run")

    def train(block: Block) -> list[dict[str, float]]:
        """Run the block, and return the last epoch of each history that it has written."""
        before = set(tmp_path.glob("*_history.json"))
        reader.do(block, f"README.md:{block.line}", {})
        written = set(tmp_path.glob("*_history.json")) - before
        return [json.loads(path.read_text())["epochs"][-1] for path in sorted(written)]

    reader.do(script, f"README.md:{script.line}", {})
    for block in (downpour, from_lists, from_script):
        (epoch,) = train(block)
        assert epoch["val_acc"] > 0.8, block.text

    assert [line.split()[:3] for line in split.text.splitlines()] == [["mpirun", "-np", "1"], ["mpirun", "-np", "3"]]
    on_one, on_three = (epoch["val_loss"] for epoch in train(split))
    assert on_three == pytest.approx(on_one, abs=1e-5)
    assert f"the same validation loss, about {on_one:.2f}." in readme

    reader.do(search, f"README.md:{search.line}", {})
    reader.check_warnings()
    assert "best of 4 trials" in reader.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("page", "original", "ranks"),
    [("loop.md", "python", 3), ("ddp.md", "python -m torch.distributed.run --standalone --nproc-per-node 2", 2)],
    ids=["loop", "ddp"],
)
def test_a_converted_script_has_the_weights_of_the_original(page, original, ranks, tmp_path):
    [diff] = [block for block in blocks_of((DOCS / "howto" / page).read_text()) if block.language == "diff"]
    variables = {"GLOO_SOCKET_IFNAME": "lo", "PET_LOCAL_ADDR": "127.0.0.1", MARKER: uuid.uuid4().hex}
    weights = []
    for sign, launcher in (("-", original), ("+", f"mpirun -np {ranks} python")):
        script = diff.side(sign).replace("shuffle=True", "shuffle=True, generator=torch.Generator().manual_seed(1)")
        (tmp_path / "train.py").write_text(script)
        reader = Reader(tmp_path, variables, [forking_prefix() / "bin"])
        assert reader.run(f"{launcher} train.py") == 0, reader.said
        weights.append(torch.load(tmp_path / "model.pt"))
        (tmp_path / "model.pt").unlink()
    torch.testing.assert_close(*weights)


def test_there_are_pages() -> None:
    assert len(PAGES) >= 10
