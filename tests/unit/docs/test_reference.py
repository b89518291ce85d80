"""The reference says what there is: settings of every mode train, a run leaves the files that it names."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import re
from pathlib import Path

import pytest

from nnlo.algos import MODES, SHARED
from nnlo.comm.costs import Costs
from nnlo.options import Options
from nnlo.reporting.files import draw_curves
from tests.support.driving import prepare_folder, run_driver
from tests.support.pages import blocks_of

DOCS = Path(__file__).parents[3] / "docs"
MODES_PAGE = (DOCS / "reference" / "modes.md").read_text()


def settings_of_modes() -> list[str]:
    """The flags of the table of accuracies, each set of them in backquotes."""
    table = MODES_PAGE.partition("\n| flags |")[2].partition("\n\n")[0]
    rows = [line.split("|")[1] for line in table.splitlines() if line.startswith("| `--")]
    return [flags for row in rows for flags in re.findall(r"`(--[^`]*)`", row)]


@pytest.mark.parametrize("options", [one for one in SHARED if "every mode" not in str(one.__doc__)])
def test_the_help_names_the_modes_that_share_options(options: type[Options]) -> None:
    named = re.search(r"\(--mode (.+)\)", str(options.__doc__))
    assert named and named[1].split(", ") == [name for name in MODES if issubclass(MODES[name].options, options)]


@pytest.mark.sampled(10)
@pytest.mark.parametrize("flags", settings_of_modes())
@pytest.mark.slow
def test_the_settings_of_the_table_of_modes_train(flags: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_folder(tmp_path, monkeypatch)
    run_driver("--epochs", "1", *flags.split())


def test_every_mode_has_settings_and_a_row() -> None:
    assert set(MODES) == {"downpour", *re.findall(r"--mode ([\w-]+)", str(settings_of_modes()))}
    assert {*MODES, "split"} == set(re.findall(r"^\| `(\w[\w-]*)[ `]", MODES_PAGE, re.MULTILINE))


def test_the_public_names_can_be_imported() -> None:
    page = (DOCS / "reference" / "python.md").read_text()
    rows = dict(re.findall(r"^\| `(nnlo[\w.]*)` \|([^|]+)\|", page, re.MULTILINE))
    assert "nnlo" in rows
    for path, cell in rows.items():
        module = importlib.import_module(path)
        assert [name for name in re.findall(r"`(\w+)`", cell) if not hasattr(module, name)] == [], path


def test_the_reference_of_costs_has_every_argument() -> None:
    described = re.findall(r"^ +(\w+): ", inspect.cleandoc(str(Costs.__doc__)), re.MULTILINE)
    assert set(described) == {field.name for field in dataclasses.fields(Costs)}


def test_what_a_run_leaves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_folder(tmp_path, monkeypatch)
    monkeypatch.setattr("nnlo.reporting.files.draw_curves", draw_curves)
    table = (DOCS / "reference" / "files.md").read_text().partition("These are written on request")[0]
    named = set(re.findall(r"`MODEL_NAME_([a-z.]+)`", table))
    run_driver("--epochs", "1")
    assert named == {path.name.removeprefix("mlp_t_") for path in tmp_path.glob("mlp_t_*")}


def test_a_slow_worker_on_the_virtual_clock_makes_gradients_late() -> None:
    names: dict[str, object] = {}
    blocks = [one.text for one in blocks_of((DOCS / "howto" / "virtual-clock.md").read_text())]
    for word in ("def study", "straggler = "):
        (text,) = [text for text in blocks if word in text]
        exec(compile(text.partition("\nfor ")[0], word, "exec"), names)
    last, _ = eval("study(8, 0.05, straggler, epochs=1)", names)
    assert last["staleness"]["max"] >= 7
