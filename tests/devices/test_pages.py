"""The programs of the manual do on devices what their pages say. The stand-in has two devices for them."""

import os
import sys
from pathlib import Path

import pytest

from nnlo.data.prepare import prepare
from tests.mpi.launch import forking_prefix, launch
from tests.support.pages import blocks_of

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
HOW_TO = [
    page
    for page in sorted((DOCS / "howto").glob("*.md"))
    if any(block.language in ("sh", "python") and block.mark != "not run" for block in blocks_of(page.read_text()))
]
#: The pages on Keras and those with loops. The other pages run only with --all-cases.
IN_CI = ("keras", "loop", "loop-patterns", "ddp", "search-function")
CASES = [
    pytest.param(page, id=page.stem, marks=[] if page.stem in IN_CI else pytest.mark.sweep)
    for page in (ROOT / "README.md", DOCS / "tutorial.md", *HOW_TO)
]


@pytest.fixture
def follow(device, tmp_path, tmp_path_factory):
    """Follows a page in a process of its own, since this process may have a stand-in with only one device."""
    home = tmp_path_factory.mktemp("data")
    prepare("digits", home)
    variables = {"NNLO_DATA": str(home), "MPLBACKEND": "Agg", "PYTHONPATH": str(ROOT)}
    if device.type == "standin":
        everywhere = ROOT / "tests" / "support" / "standin" / "everywhere"
        variables |= {"STANDIN_DEVICES": "2", "PYTHONPATH": f"{ROOT}{os.pathsep}{everywhere}"}

    def follow(page):
        program = [sys.executable, "-m", "tests.support.device_pages", page, forking_prefix() / "bin"]
        result = launch(None, program, env=variables, cwd=tmp_path, timeout=300)
        assert result.code == 0, result

    return follow


@pytest.mark.timeout(1000)
@pytest.mark.parametrize("page", CASES)
def test_a_reader_gets_through(page, follow):
    follow(page)


@pytest.mark.standin
def test_the_commands_of_a_page_use_both_devices_and_their_collectives(follow, tmp_path):
    page = tmp_path / "page.md"
    command = "mpirun -np 2 TrainingDriver --model mlp --epochs 1 --batch 800 --split-batches"
    said = "rank 0 standin:0, rank 1 standin:1\ngradients by STANDIN_CCL"
    page.write_text(f"```sh\n{command}\n```\n<!-- says -->\n```text\n{said}\n```\n")
    follow(page)
