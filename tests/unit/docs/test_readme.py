"""The README agrees with the project: its flags and links exist, and its figures are those of the docs."""

from __future__ import annotations

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from docs.pictures import master, split
from nnlo.drivers import GetData, OptimizationDriver, TrainingDriver
from nnlo.runtime import mpi_library
from tests.support.pages import blocks_of

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text()


def read_section(title):
    return README.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def test_it_says_what_has_never_run_before_any_speed():
    assert 0 < README.index("## What has never run") < README.index("## Speed")


def test_every_flag_exists():
    flags = set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", README))
    parsers = [driver.command().parser for driver in (TrainingDriver, OptimizationDriver, GetData)]
    known = {option for parser in parsers for action in parser._actions for option in action.option_strings}
    assert "--model" in flags
    assert flags - {"--mpi", "--kill-on-bad-exit", "--smpiargs"} <= known  # these are flags of srun and jsrun


def test_the_example_of_the_library_learns():
    example, loop = (block for block in blocks_of(README) if block.language != "sh" and not block.title)
    names = {}
    exec(example.text, names)
    assert len(example.text.splitlines()) <= 10
    assert names["history"]["epochs"][-1]["val_acc"] > 0.9
    exec(loop.side("-"), names)
    exec(loop.side("+"), names)
    assert len(names["run"].finish()["epochs"]) == 3


def test_every_page_of_the_docs_is_in_the_table_of_the_start_page():
    table = (ROOT / "docs" / "index.md").read_text().partition("\n## All pages\n")[2].partition("\n## ")[0]
    listed = {"index.md", *re.findall(r"\]\(([^)#]+)", table)}
    assert listed == {str(path.relative_to(ROOT / "docs")) for path in (ROOT / "docs").rglob("*.md")}


def test_every_link_leads_to_a_file():
    for page in (ROOT / "README.md", ROOT / "benchmarks" / "README.md"):
        targets = re.findall(r"\]\(([^)#\s]+)", page.read_text())
        assert targets
        assert [target for target in targets if not (page.parent / target).is_file()] == []


def read_benchmark(row_start):
    """The cells of a row of the benchmarks."""
    benchmarks = (ROOT / "docs" / "benchmarks.md").read_text()
    (cells,) = re.findall(rf"^\| {re.escape(row_start)} \| (.+) \|$", benchmarks, re.MULTILINE)
    return [cell.strip() for cell in cells.split("|")]


def test_the_speeds_are_those_of_the_benchmarks():
    transformer = [read_benchmark("equal lengths, 2 ranks"), read_benchmark("sentences, 2 ranks")]
    others = [
        "sentences, both length-grouped",
        "`fit` with an optimizer object",
        "8 hosts at 1 Gbit/s, one 3 times as slow",
        "`fit` with `bins:bits=8`",
    ]
    expected = [(f"{float(cells[2]):.1f}", cells[0]) for cells in transformer]
    expected += [("", read_benchmark(row)[0]) for row in others]
    expected.append(("", read_benchmark("8 hosts at 100 Mbit/s, fp16")[0]))
    expected.insert(3, tuple(read_benchmark("`fit` with a torch model")))
    benchmarks = (ROOT / "docs" / "benchmarks.md").read_text()
    (default,) = re.findall(r"global batch, the default has ([\d.]+) of DDP's", benchmarks)
    expected.insert(0, ("", default))
    (one_server,) = re.findall(r"That is ([\d.]+) of DDP's", benchmarks)
    expected.append(("", one_server))
    expected.append(("", read_benchmark("24 MB, 4 hosts at 500 Mbit/s, a server on each")[0]))
    expected.append(tuple(read_benchmark("`nnlo.search`")))
    expected.append(("", read_benchmark("gzip, a chunk for each image")[3]))
    speeds = r"\| ([\d.]*) ?\| ([\d.]+)(?: \(relative to .+\))? \|$"
    assert re.findall(speeds, read_section("Speed"), re.MULTILINE) == expected


@pytest.mark.parametrize("diagram", [master, split], ids=["master", "split"])
def test_the_diagram_is_up_to_date(diagram):
    assert diagram.PATH.read_text() == diagram.draw().svg(), f"python -m {diagram.__name__} draws it anew"


def test_the_line_for_srun_exports_what_nnlo_sets_if_it_starts_mpi_itself(monkeypatch):
    (exported,) = re.findall(r"^export (.*?)  #.*\nsrun ", README, re.MULTILINE)
    job = {"SLURM_STEP_NUM_NODES": "2"}
    monkeypatch.setattr(os, "environ", dict(job))
    monkeypatch.setattr(mpi_library, "is_started_by_srun", lambda: True)
    mpi_library.choose_network_layer(SimpleNamespace(is_mpich_wheel=True))
    assert os.environ == job | dict(setting.split("=") for setting in exported.split())


def test_the_line_for_jsrun_is_that_of_the_page_on_clusters():
    (launcher,) = re.findall(r"^(jsrun .*) python ", README, re.MULTILINE)
    assert f"`{launcher} python " in (ROOT / "docs" / "howto" / "cluster.md").read_text()


def test_the_index_of_the_examples_links_to_each_of_them():
    folder = ROOT / "examples"
    linked = {folder / target for target in re.findall(r"\]\(([^)#\s]+)", (folder / "README.md").read_text())}
    examples = {path for pattern in ("*.py", "*/*.sh", "*/*.yaml", "*/Dockerfile") for path in folder.glob(pattern)}
    assert examples <= linked
    assert [path for path in linked if not path.is_file()] == []
