"""What users have named stays text in plots, file names and CSV files, and no plot fails a run."""

import csv
import io
import json
import math
from html import unescape
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from nnlo.drivers import ExperimentDriver
from nnlo.experiments.file_names import file_stems
from nnlo.experiments.plots.comparison import draw_metric, group_runs
from nnlo.experiments.plots.figures import draw_all
from nnlo.experiments.plots.selection import list_result_files
from nnlo.experiments.summary import format_csv, format_table
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plots import View, draw
from nnlo.optimize.results import write_results
from nnlo.optimize.trial import Status, Trial
from nnlo.reporting.files import OutputFiles, OutputSelection
from nnlo.reporting.plots import curves
from nnlo.reporting.plots.overlay import draw_overlay
from nnlo.storage.io.csv_rows import csv_row
from tests.support.experiments import result, words
from tests.support.histories import history

NAMES = ["$x_$", "_hidden", r"a\$b", "<i>&", "実験"]


def texts(picture):
    return "\n".join(map(unescape, words(picture)))


def parse(text):
    return list(csv.reader(io.StringIO(text, newline="")))


def search_view():
    trials = [Trial(number, {"kind": name}, Status.DONE, figure=10.0**number) for number, name in enumerate(NAMES)]
    return View(trials, [], {"kind": {"choices": NAMES}}, FigureOfMerit("$m_$", "min"), "$s_$")


@pytest.fixture
def broken_pictures(monkeypatch):
    def fail(*args, **options):
        raise RuntimeError("no canvas")

    monkeypatch.setattr(Figure, "savefig", fail)


def run_experiment(names):
    common = {"workers": 1, "model": "mlp", "batch": 500, "epochs": 1, "show": ["val_acc"]}
    Path("e.yaml").write_text(json.dumps({"experiment": common, "runs": [{"name": name} for name in names]}))
    ExperimentDriver.experiment(["e.yaml", "--virtual", "--processes", "1"])
    (folder,) = Path("experiments").iterdir()
    return folder


# Plots


def test_names_of_metrics_are_drawn_as_they_are(tmp_path):
    curves.draw_curves({**history(2, (*NAMES, "caf\udce9\x1b")), "trial": "$t_$\udce9"}, tmp_path / "a.svg")
    found = texts(tmp_path / "a.svg")
    assert all(name in found for name in [*NAMES, r"caf\udce9\x1b", r"$t_$\udce9"])


def test_names_of_trainings_are_drawn_as_they_are(tmp_path):
    draw_overlay(dict.fromkeys(NAMES, history(2, ("$m_$",))), tmp_path / "a.svg")
    assert all(name in texts(tmp_path / "a.svg") for name in [*NAMES, "$m_$, training"])


def test_names_of_runs_are_drawn_as_they_are_beside_a_logarithmic_axis(tmp_path):
    points = [{"epoch": epoch, "val_loss": 10.0**-epoch} for epoch in (1, 2, 3)]
    draw_metric(tmp_path / "a.svg", "$e_$", [result(name, [], points=points) for name in NAMES], "val_loss", ["epoch"])
    assert all(name in texts(tmp_path / "a.svg") for name in [*NAMES, "$e_$"])
    assert {"0.1", "0.01", "0.001"} <= set(words(tmp_path / "a.svg"))


def test_a_search_is_drawn_whatever_its_names(tmp_path):
    assert [path.name for path in draw(tmp_path, search_view())] == ["best.png", "parallel.png", "dependence.png"]


def test_runs_whose_labels_would_be_alike_are_all_drawn():
    names = ["a", *(f"{name} x={x}" for name in "abc" for x in (1, 2, 3))]
    assert all("a" in group.members.values() and len(group.members) == 4 for group in group_runs(names))


@pytest.mark.curves
def test_a_training_loses_only_the_plot_that_fails(tmp_path, broken_pictures, caplog):
    files = OutputFiles(tmp_path, "m", "t", wanted=OutputSelection(report=True))
    files.curves.write_text("of an earlier run")
    for write in files.writers({**history(2), "trial": "\udce9"}):
        write()
    assert files.written == (files.history, files.report)
    assert sorted(tmp_path.iterdir()) == [files.history, files.report]
    assert f"{files.curves}: the plot is left out (RuntimeError: no canvas)" in caplog.text


def test_a_plot_that_cannot_be_written_costs_no_other(tmp_path, caplog):
    (tmp_path / "best.png").mkdir()
    assert [path.name for path in draw(tmp_path, search_view())] == ["parallel.png", "dependence.png"]
    assert "best.png: the plot is left out (Is a directory)" in caplog.text


# File names


def test_every_name_gets_a_file_of_its_own():
    names = ["a<b", "a>b", "a_b", "A/b", "../x", "", "?", "é" * 300, "é" * 301, "\udce9", "plain lr=0.1"]
    stems = file_stems(names)
    assert len({stem.casefold() for stem in stems.values()}) == len(names)
    assert all("/" not in stem and stem[0] != "." and len(stem.encode()) < 230 for stem in stems.values())
    assert stems["plain lr=0.1"] == "plain_lr=0.1"
    assert file_stems(reversed(names)) == stems


def test_plots_of_metrics_stay_in_their_folder(tmp_path):
    point = {"epoch": 1, "updates": 1, "seconds": 1.0, "bytes": 1, "val_d/../../m.py:f": 1.0, "val_m.py:f": 2.0}
    paths = draw_all(tmp_path / "figures", "e", [result("a", [], points=[point])], False)
    assert [path.name for path in paths] == ["val_d_.._.._m.py:f.png", "val_m.py:f.png"]
    assert sorted(tmp_path.rglob("*.png")) == paths


def test_an_experiment_keeps_runs_of_similar_names_apart(tmp_path, monkeypatch, capsys, broken_pictures):
    monkeypatch.chdir(tmp_path)
    names = ["pt>5", "pt<5", "a/b", "A/b"]
    folder = run_experiment(names)
    paths = list_result_files(folder)
    assert [json.loads(path.read_text())["name"] for path in paths] == names
    paths[-1].rename(folder / "runs" / "A_b.json")  # as in format 1, where case tells files apart
    paths[-2].rename(folder / "runs" / "a_b.json")
    run_experiment(names)
    assert "4 runs, 4 of them complete" in capsys.readouterr().out


# CSV files


@pytest.mark.parametrize("text", ["=1+1", "+a", "-1", "@SUM(A1)", " =1", "\t1", "\r=1", "'=1"])
def test_text_that_could_be_a_formula_gets_an_apostrophe(text):
    assert parse(csv_row([text, 1])) == [[f"'{text}", "1"]]


def test_numbers_and_other_text_stay_as_they_are():
    assert csv_row([-1, -2.5e-7, -math.inf, math.nan, None, "a=1", "'a", "a\r=1", "\udce9"]) == (
        '-1,-2.5e-07,-inf,,,a=1,\'a,"a\r=1",\\udce9\n'
    )


def test_the_table_of_a_search_has_no_formulas(tmp_path):
    trial = Trial(0, {"=name": "-x", "shift": -3, "norm": None}, Status.DONE, figure=-0.5)
    path = write_results(tmp_path, [trial], list(trial.parameters), FigureOfMerit.of())
    head, row = parse(path.read_text())
    assert head[-3:] == ["'=name", "shift", "norm"]
    assert row == ["0", "done", "-0.5", "", "0", "0.0", "'-x", "-3", "None"]


def test_the_summary_of_an_experiment_has_no_formulas_and_all_metrics():
    metric = "val_a, b.py:f"
    runs = [result("-dropout", [], points=[{metric: -1.0, "nodes": {"1": {metric: -2.0}}}])]
    head, row = parse(format_csv(runs))
    assert len(head) == len(row)
    assert row[0] == "'-dropout"
    assert row[7:] == ["-2.0", "", "-2.0", "-2.0", "-1.0", "0"]
    assert format_table(runs).splitlines()[0].endswith(metric)
