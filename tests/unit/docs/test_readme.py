"""The README agrees with the project: its flags and links exist, and its figures are those of the docs."""

from __future__ import annotations

import re
from pathlib import Path

from nnlo.drivers import GetData, OptimizationDriver, TrainingDriver

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text()


def read_section(title):
    return README.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def test_every_flag_exists():
    flags = set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", README)) - {"--with-ft"}  # a flag of mpirun
    parsers = [driver.command().parser for driver in (TrainingDriver, OptimizationDriver, GetData)]
    known = {option for parser in parsers for action in parser._actions for option in action.option_strings}
    assert "--model" in flags
    assert flags <= known


def test_the_example_of_the_library_learns():
    [example, loop, search] = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    names = {}
    exec(example, names)
    assert len(example.splitlines()) <= 10
    assert names["history"]["epochs"][-1]["val_acc"] > 0.9
    exec(loop, names)
    assert len(names["run"].finish()["epochs"]) == 3
    exec(search.replace("trials=30", "trials=1"), names)
    assert names["result"].best_value < 0.7


def test_every_page_of_the_docs_is_in_the_table():
    listed = set(re.findall(r"\]\((docs/[^)#]+)", read_section("Documentation")))
    assert listed == {str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md")}


def test_every_link_leads_to_a_file():
    for page in (ROOT / "README.md", ROOT / "benchmarks" / "README.md"):
        targets = re.findall(r"\]\(([^)#\s]+)", page.read_text())
        assert targets
        assert [target for target in targets if not (page.parent / target).is_file()] == []


def read_benchmark(row_start):
    """The custom loop's figure, which follows that of `fit`, in a row of the benchmarks."""
    benchmarks = (ROOT / "docs" / "benchmarks.md").read_text()
    (figure,) = re.findall(rf"^\| {re.escape(row_start)} \| [\d.]+ \| ([\d.]+)", benchmarks, re.MULTILINE)
    return float(figure)


def test_the_speeds_are_those_of_the_benchmarks():
    expected = [
        read_benchmark("2 ranks of one host"),
        read_benchmark("3 hosts at 100 Mbit/s"),
        read_benchmark("3 hosts with 2 ranks each at 100 Mbit/s"),
        read_benchmark("8 hosts at 100 Mbit/s, fp16"),
        read_benchmark("24 layers that sleep"),
    ]
    speeds = re.findall(r"\| ([\d.]+) \|$", read_section("Performance"), re.MULTILINE)
    assert speeds == [f"{speed:.2f}" for speed in expected]
