"""What the plots of experiments say and show; an .svg holds their words as text."""

from __future__ import annotations

import math
from pathlib import Path

import networkx as nx
import pytest

from nnlo.drivers import PlotResults
from nnlo.experiments.comparing import Setting
from nnlo.experiments.plots import figures
from nnlo.experiments.plots.comparison import axis_end, draw_metric, group_runs
from nnlo.experiments.plots.figures import common_label, draw_all, draw_graph
from nnlo.experiments.plots.lines import RunLine, assign_dashes
from nnlo.experiments.results import result_from_history
from nnlo.experiments.runs import RunSpec
from tests.support.experiments import drive, result, words

LONG = "a run whose name is much longer than others, as it says that momentum=%s is what it has beside them"


def test_nodes_have_the_numbers_of_the_file(tmp_path: Path) -> None:
    draw_graph(tmp_path / "graph.svg", "some: star", nx.star_graph(3), 0.25)
    found = words(tmp_path / "graph.svg")
    assert sorted(found)[:4] == ["0", "1", "2", "3"]
    assert "4 nodes, 3 edges, spectral gap 0.25; node 0 is worker 1" in found


@pytest.mark.parametrize(
    ("axis", "virtual", "label"),
    [("epoch", True, "epochs"), ("seconds", True, "seconds of the virtual clock"), ("seconds", False, "real seconds")],
)
def test_an_axis_says_what_it_shows(tmp_path: Path, axis: str, virtual: bool, label: str) -> None:
    draw_metric(tmp_path / "a.svg", "some", [result("a", [0.1, 0.2], virtual=virtual)], "val_acc", [axis])
    assert label in words(tmp_path / "a.svg")


def test_epochs_of_a_run_without_validation_are_of_all_samples() -> None:
    entry = {"epoch": 1, "samples": 30, "seconds": 1.0, "loss": 0.5, "updates": 3, "bytes_up": 0, "bytes_down": 0}
    history = {
        "epochs": [entry], "validations": [], "train_samples": 60, "outcome": "done", "seconds": 1.0, "ranks": 3,
        "arguments": {"n_masters": 1, "n_processes": 1},
    }  # fmt: skip
    assert result_from_history(RunSpec("a", {}, ()), history, True).points[0]["epoch"] == 0.5


def test_a_name_is_whole_however_long_and_all_fits(tmp_path: Path) -> None:
    """A picture is as wide as its words, also with a single panel."""
    from matplotlib.image import imread

    runs = [result(LONG % momentum, [0.1, 0.2]) for momentum in (0.5, 0.9)]
    draw_metric(tmp_path / "a.svg", "some", runs, "val_acc", ["epoch"])
    told = " ".join(words(tmp_path / "a.svg"))
    assert all(one.name in told for one in runs)
    draw_metric(tmp_path / "a.png", "a title that takes more than one panel, even " * 2, runs, "val_acc", ["epoch"])
    assert imread(tmp_path / "a.png")[:, -5:, :3].min() == 1.0


def test_overlapping_lines_get_different_dashes() -> None:
    same, other = [0.1, 0.5, 0.9], [0.9, 0.6, 0.2]
    runs = result("a", same), result("b", other), result("c", same), result("d", same, pace=3.0), result("e", [0.1])
    lines = [RunLine(one.name, Setting(one.name, [one]), "-", "red") for one in runs]
    assert [one.slot for one in assign_dashes(lines, "val_acc", ["seconds"])] == [0, 0, 1, 0, 2]
    assert [one.slot for one in assign_dashes(lines, "val_acc", ["epoch", "seconds"])] == [0, 0, 1, 2, 3]


def test_a_baseline_is_within_the_panel() -> None:
    """Also one that is far slower than the runs that it is for."""
    runs = [result("a", [0.1] * 5), result("one process", [0.1] * 5, pace=10.0, workers=1)]
    assert axis_end(runs, "seconds") == 20.0 and axis_end(runs, "updates") == 5


def test_real_and_virtual_seconds_do_not_share_an_axis(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Unless seconds are asked for, such runs are drawn without them. Folders with one name are told apart by paths."""
    folders = [tmp_path / name / "some" for name in ("real", "virtual")]
    for folder in folders:
        (folder / "runs").mkdir(parents=True)
        result("a", [0.1, 0.2], virtual="virtual" in folder.parts).write(folder / "runs" / "a.json")
    words_given = [*map(str, folders), "--output", str(tmp_path / "a.svg")]
    with pytest.raises(SystemExit):
        PlotResults.main([*words_given, "--x", "seconds"])
    assert "--x seconds: some runs have virtual times, others real times: give --x epochs,rounds,bytes" in (
        capsys.readouterr().err
    )
    with pytest.raises(SystemExit):
        PlotResults.main(words_given)
    told = "".join(words(tmp_path / "a.svg"))
    assert all(f"{folder}: a" in told for folder in folders) and "rounds" in told and "real seconds" not in told


def test_a_metric_that_no_run_has_any_more_has_no_plot(tmp_path: Path) -> None:
    """All runs have diverged."""
    assert draw_all(tmp_path, "some", [result("a", [math.nan, math.nan])], separate=False) == []


def test_runs_in_one_panel_are_named() -> None:
    assert common_label(["a"]) == "a"
    assert common_label(["sgd lr=1 seed=1", "sgd lr=1 seed=2"]) == "sgd lr=1 (2 runs)"
    assert common_label(["sgd", "adam"]) == "sgd, adam"
    assert len(common_label([f"run{number}" for number in range(99)])) <= 80


def test_a_sweep_of_one_option_fills_its_panels():
    assert [len(group.members) for group in group_runs([f"a seed={seed}" for seed in range(18)])] == [6, 6, 6]


def test_many_runs_are_spread_over_plots(tmp_path, monkeypatch):
    drawn = {}
    monkeypatch.setattr(figures, "draw_metric", lambda path, results, **_: drawn.update({path.name: list(results)}))
    runs = [result(f"a seed={seed}", [0.1]) for seed in range(200)]
    assert [path.name for path in draw_all(tmp_path, "some", runs, False)] == list(drawn)
    assert drawn == {"val_acc.png": runs[:96], "val_acc.2.png": runs[96:192], "val_acc.3.png": runs[192:]}


def plot_sweep(folder: Path, capsys: pytest.CaptureFixture[str], *flags: str) -> tuple[int, str, str]:
    """Plot eight runs, which take four rows of panels with the same two entries."""
    (folder / "runs").mkdir()
    for number in range(8):
        name = f"sgd lr={number % 4} batch={number // 4}"
        result(name, [0.0, (number + 1) / 10]).write(folder / "runs" / f"{number}.json")
    return drive(PlotResults, capsys, str(folder), "--x", "epochs", *flags)


def test_labels_rename_the_entries_in_every_row(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    picture = tmp_path / "a.svg"
    assert plot_sweep(tmp_path, capsys, "--labels", "Small batch,Large batch", "--output", str(picture))[0] == 0
    entries = [text for text in words(picture) if "   " in text]
    assert entries[:4] == ["Small batch   0.1", "Large batch   0.5", "Small batch   0.2", "Large batch   0.6"]
    assert len(entries) == 8


def test_a_wrong_number_of_labels_lists_the_entries(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, _, err = plot_sweep(tmp_path, capsys, "--labels", "one", "--output", str(tmp_path / "a.svg"))
    assert code == 2
    assert "--labels has 1 text: give 2, with commas between them, for 'sgd batch=0', 'sgd batch=1'" in err
    assert not (tmp_path / "a.svg").exists()


@pytest.mark.parametrize(
    ("name", "truetype", "type_3"), [("a.pdf", b"/FontFile2", b"/Type3"), ("a.eps", b"/FontType 42", b"/FontType 3")]
)
def test_vector_graphics_embed_truetype_fonts(tmp_path: Path, name: str, truetype: bytes, type_3: bytes) -> None:
    draw_metric(tmp_path / name, "some", [result("a", [0.1, 0.2])], "val_acc", ["epoch"])
    content = (tmp_path / name).read_bytes()
    assert truetype in content
    assert type_3 not in content
