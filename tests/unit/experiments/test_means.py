"""Means over seeds in the tables and plots, the traffic, and the options of PlotResults."""

import csv
import math
import re
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from nnlo.drivers import ExperimentDriver, PlotResults
from nnlo.errors import OptionsError
from nnlo.experiments.comparing import Setting, choose_runs, group_seeds
from nnlo.experiments.plots.comparison import draw_metric
from nnlo.experiments.plots.lines import RunLine
from nnlo.experiments.plots.selection import PlotResultsOptions
from nnlo.experiments.results import bytes_sent, read_result, with_plot_axes
from nnlo.experiments.summary import format_csv, format_means_csv, format_table
from nnlo.logs import LOG
from nnlo.tensors.flat import HEADER_BYTES
from tests.support.experiments import drive, result, words
from tests.support.studies import write_study


def seeded(name, seed, values, options=None, **more):
    return result(f"{name} seed={seed}", values, options={"seed": seed, **(options or {})}, **more)


def rows(text):
    return list(csv.DictReader(text.splitlines()))


RUNS = [
    seeded("a lr=0.1", 1, [0.1, 0.5], {"lr": 0.1}),
    seeded("a lr=0.1", 2, [0.1, 0.7], {"lr": 0.1}),
    seeded("a lr=0.1", 3, [0.1, 0.9], {"lr": 0.1}),
    seeded("a lr=1", 1, [0.1, 0.2], {"lr": 1.0}),
    seeded("a lr=1", 2, [0.1, 0.0], {"lr": 1.0}, outcome="diverged: val_loss was inf or nan at the end"),
    seeded("a lr=1", 3, [], {"lr": 1.0}, outcome="failed: no data"),
    seeded("b", 1, [], outcome="failed: no data"),
    seeded("b", 2, [], outcome="failed: no data"),
]


def test_the_summary_has_a_column_for_each_swept_option():
    assert [(row["lr"], row["seed"]) for row in rows(format_csv(RUNS))][2:7:2] == [
        ("0.1", "3"),
        ("1.0", "2"),
        ("", "1"),
    ]
    (row,) = rows(format_csv([result("a epochs=9 bits=3", [0.1], options={"epochs": 9})]))
    assert (row["epochs"], row["option_epochs"]) == ("0", "9")
    assert "bits" not in row


def test_means_count_the_seeds_that_they_lack():
    whole, partial, lost = rows(format_means_csv(RUNS))
    counts = [
        [row[name] for name in ("setting", "lr", "seeds", "diverged", "failed")] for row in (whole, partial, lost)
    ]
    assert counts == [["a lr=0.1", "0.1", "3", "0", "0"], ["a lr=1", "1.0", "3", "1", "1"], ["b", "", "2", "0", "2"]]
    assert (float(whole["val_acc_mean"]), float(whole["val_acc_std"])) == pytest.approx((0.7, 0.2))
    assert (partial["val_acc_mean"], partial["val_acc_std"], lost["val_acc_mean"]) == ("0.2", "", "")


def test_the_printed_table_has_means_only_if_there_are_seeds():
    table = format_table(RUNS)
    assert "0.7 +- 0.2" in table and "1 of 3 diverged, 1 of 3 failed" in table and "nan" not in table
    assert "setting" not in format_table(RUNS[2:4])


def test_the_printed_table_keeps_its_rows_and_columns_for_scripts():
    runs, means = format_table(RUNS[:3]).split("\n\n")
    header, *lines = runs.splitlines()
    assert header.split() == ["run", "outcome", "epochs", "updates", "seconds", "bytes", "val_acc"]
    assert [(line.split()[3], line.split()[-1]) for line in lines] == [("done", last) for last in ("0.5", "0.7", "0.9")]
    assert not any(outcome in means for outcome in ("done", "diverged", "failed"))


def test_runs_that_differ_in_more_than_the_seed_are_not_averaged():
    runs = [seeded("a", 1, [0.1], {"lr": 0.1}), seeded("a", 2, [0.1], {"lr": 0.2})]
    assert [setting.name for setting in group_seeds(runs)] == ["a seed=1", "a seed=2"]


def test_curves_of_different_paces_and_lengths_are_averaged():
    runs = [seeded("a", 1, [0.1, 0.2, 0.3]), seeded("a", 2, [0.4, 0.8], pace=2.0)]
    curve = RunLine("a", Setting("a", runs), "-", "red").curve("val_acc", "seconds")
    assert list(curve.x) == [2, 3, 4]
    assert list(curve.mean) == pytest.approx([0.3, 0.45, 0.55])
    assert list(curve.std) == pytest.approx([gap / math.sqrt(2) for gap in (0.2, 0.3, 0.5)])


def test_a_plot_has_a_line_for_each_setting_and_tells_of_lost_seeds(tmp_path):
    draw_metric(tmp_path / "a.svg", "some", RUNS, "val_acc", ["epoch"])
    legend = {"a lr=0.1   0.7 ± 0.2", "a lr=1   0.2   (1 of 3 diverged, 1 of 3 failed)", "b   (2 of 2 failed)"}
    assert {*legend, "validation accuracy"} <= set(words(tmp_path / "a.svg"))


CHOICES = [
    result("sgd", [], workers=8, options={"lr": 0.001, "synchronous": True}),
    result("sgd slow", [], workers=2, options={"lr": 0.1, "delays": {"kind": "gaussian", "mean": 3.0, "std": 2.0}}),
    result("lr=0.1 by name", [], workers=80),
]


@pytest.mark.parametrize(
    ("only", "chosen"),
    [
        ("workers=8", [0]),
        ("workers=8,workers=2", [0, 1]),
        ("name=sgd,workers=2,workers=80", [1]),
        ("sgd,workers=2", [0, 1]),
        ("sgd slow,x=1,other", [1]),
        ("lr=1e-3,synchronous=true", [0]),
        ("delays=gaussian:mean=3,std=2", [1]),
        ("lr=0.1", [2]),
    ],
)
def test_runs_are_chosen_by_names_and_options(only, chosen):
    assert choose_runs(CHOICES, only.split(",")) == [number in chosen for number in range(3)]


@pytest.mark.parametrize("second", ["depth=1", "lr=0.5"])
def test_a_name_with_commas_chooses_its_run(second):
    runs = [result(f"net model_params=width={width},{second}", [], options={"lr": 0.1}) for width in (4, 8)]
    with patch.object(LOG, "warning") as warn:
        assert choose_runs(runs, runs[0].name.split(",")) == [True, False]
        warn.assert_not_called()
        assert choose_runs(runs, ["net", "lr=0.2"]) == [True, True]
        warn.assert_called_once()


@pytest.mark.parametrize(("only", "message"), [("workers=3", "workers is 8 or 2 or 80"), ("x=1", "options are delays")])
def test_a_choice_of_no_run_says_what_there_is(only, message):
    with pytest.raises(OptionsError, match=message):
        choose_runs(CHOICES, [only])


def test_folders_keep_their_dates_only_to_be_told_apart():
    folders = ("e/2026-01-30_a", "e/2026-01-31_a", "e/2026-01-31_b", "e/2026-01-31_10-15_c")
    assert PlotResultsOptions(folders=folders).folder_names() == ["2026-01-30_a", "2026-01-31_a", "b", "c"]


def test_each_byte_counts_once_in_all_modes(tmp_path, monkeypatch, capsys):
    """Four workers take four rounds with a model of 1,000 float32 parameters."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.experiments.files.draw_all", lambda *args: [])
    runs = [
        {"name": "server", "mode": "downpour", "synchronous": True},
        {"name": "servers", "mode": "downpour", "synchronous": True, "n_servers": 2},
        {"name": "allreduce", "mode": "allreduce"},
        {"name": "local", "mode": "local", "sync_every": 1},
        {"name": "graph", "mode": "dsgd", "graph": "cycle"},
    ]
    write_study(runs, workers=4, batch=5, epochs=2)
    Path("net.py").write_text("import torch\n\n\ndef get_model():\n    return torch.nn.Linear(4, 200)\n")
    code, _, err = drive(ExperimentDriver, capsys, "study.yaml", "--virtual", "--processes", "1")
    assert code == 0, err
    (folder,) = Path("experiments").iterdir()
    sent = {row["run"]: int(row["bytes_sent"]) for row in rows((folder / "summary.csv").read_text())}
    vector = 4000
    # In a ring, a worker sends 3/4 of the vector twice. On a cycle, it sends the vector to two neighbours.
    assert sent["allreduce"] == sent["local"] == 4 * 4 * 2 * vector * 3 // 4
    assert sent["graph"] == pytest.approx(4 * 4 * 2 * vector, abs=4 * 4 * 2 * 2 * HEADER_BYTES)
    # A worker gets the weights before each round, and sends a gradient. Headers and padding come on top.
    for name in ("server", "servers"):
        assert 1 <= sent[name] / (4 * 4 * 2 * vector) < 1.08
    for name, total in sent.items():
        stored = read_result(folder / "runs" / f"{name}.json")
        assert with_plot_axes(stored).last["bytes"] == pytest.approx(total)
        released = [{key: value for key, value in entry.items() if key != "bytes_sent"} for entry in stored.epochs]
        assert bytes_sent(replace(stored, epochs=released)) == total


def test_a_figure_for_a_paper(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.experiments.files.draw_all", lambda *args: [])
    write_study([{"name": "sgd", "mode": "allreduce", "workers": [1, 2]}], seed=[1, 2], epochs=2, test_data="test.h5")
    code, out, err = drive(ExperimentDriver, capsys, "study.yaml", "--virtual", "--processes", "1")
    assert code == 0 and "test_acc" in out, err
    (folder,) = Path("experiments").iterdir()
    runs = [read_result(path) for path in folder.glob("runs/*workers=2*.json")]
    _, means = rows((folder / "means.csv").read_text())
    assert float(means["test_loss_mean"]) == pytest.approx(sum(run.test_figures["test_loss"] for run in runs) / 2)

    line = [folder, "--metric", "loss", "--x", "epochs", "--only", "workers=2", "--output", "a.svg", "--overwrite"]
    assert drive(PlotResults, capsys, *line, "--title", "Mine", "--size", "4,3")[0] == 0
    found = words(Path("a.svg"))
    assert {"Mine", "training loss", "epochs"} <= set(found)
    (legend,) = (text for text in found if "workers" in text)
    assert legend.startswith(f"sgd workers=2   {sum(run.epochs[-1]['loss'] for run in runs) / 2:.3g} ± ")
    assert re.search(r'<svg[^>]* width="288pt" height="216pt"', Path("a.svg").read_text())
    for size, message in (
        ("1,1", "too small for the panels and legends: give at least"),
        ("4", "a width and a height"),
    ):
        code, _, err = drive(PlotResults, capsys, *line, "--size", size)
        assert code == 2 and message in err
