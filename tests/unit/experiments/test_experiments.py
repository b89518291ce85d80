"""Files of experiments: what they say, what they are refused for, and what becomes of their runs."""

from __future__ import annotations

import csv
import datetime
import json
import math
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import yaml

from nnlo import MPIManager
from nnlo.drivers import ExperimentDriver, PlotResults
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.comparing import format_options
from nnlo.experiments.delays import make_delay_sampler, parse_delay
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.file_names import slug
from nnlo.experiments.files import ExperimentFiles
from nnlo.experiments.options import RunFactory
from nnlo.experiments.planner import ExperimentPlanner
from nnlo.experiments.plots.comparison import group_runs
from nnlo.experiments.results import (
    RunResult,
    add_running_totals,
    is_higher_better,
    metric_value,
    node_ranges,
    read_result,
    result_from_history,
)
from nnlo.experiments.runs import expand_grid
from nnlo.experiments.summary import format_csv, format_table
from nnlo.experiments.yaml_document import YamlDocument
from tests.support.experiments import drive

SMALL = """
experiment:
  workers: 3
  model: mlp
  batch: 50
  epochs: 2
  seed: 4
runs:
  - name: graph
    mode: dsgt
    lr: [0.05, 0.1]
  - name: server
    mode: downpour
    optimizer: sgd
    lr: 0.05
"""


def document(tmp_path: Path, text: str) -> YamlDocument:
    path = tmp_path / "some.yaml"
    path.write_text(text)
    return YamlDocument(path)


def experiment(tmp_path: Path, text: str) -> Experiment:
    return Experiment.read(document(tmp_path, text), RunFactory())


# What a file says.


def test_lists_stand_for_runs(tmp_path: Path) -> None:
    runs = experiment(tmp_path, SMALL).runs
    assert [run.name for run in runs] == ["graph lr=0.05", "graph lr=0.1", "server"]
    assert [run.options["lr"] for run in runs] == [0.05, 0.1, 0.05]
    assert all(run.options["epochs"] == 2 and run.options["seed"] == 4 for run in runs)
    assert [run.file_name for run in runs] == ["graph_lr=0.05.json", "graph_lr=0.1.json", "server.json"]


def test_options_of_a_run_override_common_ones(tmp_path: Path) -> None:
    (run,) = experiment(tmp_path, "experiment: {epochs: 3, batch: 10}\nruns: [{name: one, batch: 20}]").runs
    assert run.options == {"epochs": 3, "batch": 20}


def test_a_grid() -> None:
    found = expand_grid("x", {"a": [1, 2], "b": [0.5, 1e-5], "c": (3, 4)})
    assert [name for name, _ in found] == ["x a=1 b=0.5", "x a=1 b=1e-05", "x a=2 b=0.5", "x a=2 b=1e-05"]
    assert found[3][1] == {"a": 2, "b": 1e-5, "c": (3, 4)}


def test_workers_and_delays_are_a_runs_own(tmp_path: Path) -> None:
    text = """
experiment: {workers: 4, delays: {kind: constant, mean: 1e-2}}
runs:
  - {name: a}
  - {name: b, workers: [1, 8], delay: [none, "straggler:mean=0.1,worker=1"]}
"""
    first, *others = experiment(tmp_path, text).runs
    assert (first.workers, first.delay, first.options) == (4, parse_delay("constant:mean=0.01"), {})
    assert [(one.name, one.workers, one.delay) for one in others] == [
        ("b workers=1 delays=none", 1, parse_delay("none")),
        ("b workers=1 delays=straggler:mean=0.1", 1, parse_delay({"kind": "straggler", "mean": 0.1})),
        ("b workers=8 delays=none", 8, parse_delay("none")),
        ("b workers=8 delays=straggler:mean=0.1", 8, parse_delay({"kind": "straggler", "mean": 0.1})),
    ]


def test_common_options_are_for_the_modes_that_read_it(tmp_path: Path) -> None:
    text = "experiment: {graph: [cycle, star], lr: 0.1}\nruns: [{name: a, mode: [dsgt, allreduce]}, {name: b}]"
    assert {run.name: run.options for run in experiment(tmp_path, text).runs} == {
        "a mode=dsgt graph=cycle": {"mode": "dsgt", "graph": "cycle", "lr": 0.1},
        "a mode=dsgt graph=star": {"mode": "dsgt", "graph": "star", "lr": 0.1},
        "a mode=allreduce": {"mode": "allreduce", "lr": 0.1},
        "b": {"lr": 0.1},
    }


def test_the_learning_rate_may_have_its_long_name(tmp_path: Path) -> None:
    text = "experiment: {learning_rate: 0.1}\nruns: [{name: a}, {name: b, learning-rate: [0.2, 0.3]}]"
    assert [run.options for run in experiment(tmp_path, text).runs] == [{"lr": rate} for rate in (0.1, 0.2, 0.3)]


def names(tmp_path: Path, text: str) -> list[str]:
    return [run.name for run in experiment(tmp_path, text).runs]


def test_settings_by_name_can_be_swept(tmp_path: Path) -> None:
    text = "runs: [{name: a, model: mlp, model_params: [{hidden: 8}, 'hidden=9,dropout=0.5', {hidden: [1, 2]}, {}]}]"
    runs = experiment(tmp_path, text).runs
    assert [run.options["model_params"] for run in runs] == [
        {"hidden": 8}, {"hidden": 9, "dropout": 0.5}, {"hidden": [1, 2]}, {}
    ]  # fmt: skip
    assert [run.name.removeprefix("a model_params=") for run in runs] == [
        "hidden=8", "hidden=9,dropout=0.5", "hidden=[1,2]", "none"
    ]  # fmt: skip


def test_what_one_graph_or_schedule_reads_is_swept_there_alone(tmp_path: Path) -> None:
    assert names(tmp_path, "runs: [{name: a, mode: dsgd, graph: [cycle, random], graph_p: [0.2, 0.5]}]") == [
        "a graph=cycle", "a graph=random graph_p=0.2", "a graph=random graph_p=0.5"
    ]  # fmt: skip
    params = "schedule_params: [{every: 5}, {end: 0.1}]"
    assert names(tmp_path, f"runs: [{{name: a, schedule: [constant, step, cosine], {params}}}]") == [
        "a schedule=constant", "a schedule=step schedule_params=every=5", "a schedule=cosine schedule_params=end=0.1"
    ]  # fmt: skip
    text = "experiment: {schedule_params: {every: 5, end: 0}}\nruns: [{name: a}, {name: b, schedule: [step, linear]}]"
    found = [run.options.get("schedule_params") for run in experiment(tmp_path, text).runs]
    assert found == [None, {"every": 5}, {"end": 0}]


def test_the_mode_by_default_and_old_names_of_modes_read_common_options(tmp_path: Path) -> None:
    text = "experiment: {sync_every: 2}\nruns: [{name: a}, {name: b, mode: sgd}, {name: c, mode: dsgt}]"
    reads = {run.name: "sync_every" in run.options for run in experiment(tmp_path, text).runs}
    assert reads == {"a": True, "b": True, "c": False}


def test_what_is_recorded_describes_the_same_experiment(tmp_path: Path) -> None:
    text = SMALL.replace("  seed: 4", f"  seed: 4\n  solo: {{epochs: 3}}\n  show: {SHOWN}\n  delays: {STRAGGLER}")
    first = experiment(tmp_path, text)
    again = experiment(tmp_path, yaml.safe_dump(first.recorded()))
    assert again.recorded() == first.recorded() and again.options == first.options
    assert [(one.name, one.options, one.workers, one.delay) for one in (*again.runs, *again.baselines)] == [
        (one.name, one.options, one.workers, one.delay) for one in (*first.runs, *first.baselines)
    ]


def test_baselines_for_each_set_of_conditions(tmp_path: Path) -> None:
    """The optimizer makes no further ones, and a process that has all samples does not care who has which."""
    text = """
experiment: {solo: true, seed: [1, 2], data_split: [even, label], delays: "constant:mean=1"}
runs: [{name: a, mode: dsgt, lr: [0.1, 0.2]}, {name: b}]
"""
    found = {one.name: one for one in experiment(tmp_path, text).baselines}
    assert list(found) == [
        *(f"each alone seed={seed} data_split={split}" for seed in (1, 2) for split in ("even", "label")),
        *(f"one process, all data seed={seed}" for seed in (1, 2)),
    ]
    last = found["each alone seed=2 data_split=label"]
    assert (last.options["seed"], last.options["data_split"], last.options["lr"]) == (2, "label", 0.1)
    assert {one.delay for one in found.values()} == {parse_delay("none")}
    names = [one.name for one in experiment(tmp_path, "experiment: {solo: true}\nruns: [{name: a}]").baselines]
    assert names == ["each alone", "one process, all data"]


def test_an_option_whose_value_is_a_list_is_no_sweep(tmp_path: Path) -> None:
    (run,) = experiment(tmp_path, "runs: [{name: one, metrics: [acc, mse]}]").runs
    assert run.options["metrics"] == ("acc", "mse")


def test_numbers_as_people_write_them(tmp_path: Path) -> None:
    """YAML 1.1 takes 5e-3 for a text."""
    runs = experiment(tmp_path, "runs: [{name: a, lr: [5e-3, 1e-2]}]").runs
    assert [run.options["lr"] for run in runs] == [5e-3, 1e-2]


@pytest.mark.parametrize(
    ("text", "line", "complaint"),
    [
        ("experiment: {epochs: 2}", 1, "expected 'experiment:' and 'runs:', and nothing else beside them"),
        ("runs: [{name: a}]\nmore: 1", 1, "expected 'experiment:' and 'runs:'"),
        ("runs: []", 1, "expected a list of runs, each with a name"),
        ("runs:\n  - name: a\n  - mode: dsgd\n", 3, "a run needs a name"),
        ("runs:\n  - name: a\n    modus: dsgd\n", 3, "unknown option 'modus'.*did you mean"),
        ("runs:\n  - name: a\n    epochs: many\n", 3, "--epochs must be a whole number, not 'many'"),
        ("runs:\n  - name: a\n    epochs: 0\n", 3, "--epochs must be at least 1"),
        ("runs:\n  - name: a\n    lr: []\n", 3, "lr: an empty list stands for no run"),
        ("runs:\n  - name: a\n    mode: dsgdd\n", 3, "--mode: unknown value 'dsgdd': choose one of"),
        ("runs:\n  - name: a b\n  - name: a b\n", 3, "the run 'a b' has the name of another run"),
        ("experiment: {solo: true}\nruns: [{name: each alone}]", 2, "the name of a run that 'solo' adds"),
        ("experiment: {solo: true}\nruns:\n- {name: a}\n- {name: b, model: big}", 4, "run 'b': unknown model 'big'"),
        ("experiment:\n  rho: 1\nruns: [{name: a, mode: dsgt}]", 2, "rho is read by no run here, but by mode dinno"),
        ("runs:\n- name: a\n  mode: [dsgt, dsgd]\n  rho: 1", 4, "rho is read by no run here, but by mode dinno: drop"),
        ("runs:\n- name: a\n  mode: dsgd\n  graph: [star, cycle]\n  graph-p: 1", 5, "read by no run .* graph random"),
        ("runs:\n- name: a\n  schedule: [step, log]\n  schedule-params: {evry: 1}", 4, "'evry' is read by no run here"),
        (
            "experiment:\n  schedule_params: {by: 1}\nruns: [{name: a}]",
            2,
            "'by' is .* by schedule exponential, plateau, step: ",
        ),
        ("runs:\n  - name: a\n    data-split: even\n    data_split: label\n", 4, "'data_split' comes twice"),
        ("runs:\n  - name: a\n    workers: [2, 0]\n", 3, "workers must be a whole number, at least 1, not 0"),
        ("runs:\n  - name: a\n    output: here\n", 3, "'output' does not apply to an experiment"),
        (
            "experiment:\n  workers: none\nruns: [{name: a}]",
            2,
            "workers must be a whole number, at least 1, not 'none'",
        ),
        ("experiment:\n  evaluate_on: test\nruns: [{name: a}]", 2, "evaluate_on: unknown value 'test'"),
        ("experiment:\n  seed: 1\n  seed: 2\nruns: [{name: a}]", 3, "'seed' comes twice: drop one"),
        ("experiment:\n  delays: slow\nruns: [{name: a}]", 2, "delays: unknown kind of delay 'slow'"),
        ("experiment:\n  delays: {kind: constant, std: 1}\nruns: [{name: a}]", 2, "constant has no setting 'std'"),
        ("experiment:\n  costs: {speed: 1}\nruns: [{name: a}]", 2, "costs: unknown setting 'speed'"),
        ("experiment:\n  costs: {latency: -1}\nruns: [{name: a}]", 2, "latency must be a number, at least 0"),
        ("runs: [{name: a", 1, "give a YAML file"),
        (
            "runs:\n- mode: dsgd\n  name: [a, b]",
            3,
            "name: a list of names does not stand for several runs: give each run",
        ),
        ("runs:\n- mode: dsgd\n  name: {3: 4}", 3, "name must be a text, not {'3': '4'}: put it in quotes"),
        (
            "experiment:\n  evaluate_every: [1, 2]\nruns: [{name: a}]",
            2,
            "evaluate_every is the same for all runs: give a",
        ),
        ("runs:\n- name: a\n  evaluate_every: [1, 2]", 3, "evaluate_every is the same for all runs: move it to 'exp"),
        (
            "experiment:\n  solo: {lr: [1, 2]}\nruns: [{name: a}]",
            2,
            "solo: lr is the same for all its runs: give a sing",
        ),
    ],
)
def test_an_error_names_the_line(tmp_path: Path, text: str, line: int, complaint: str) -> None:
    with pytest.raises(OptionsError, match=rf"some\.yaml, line {line}: .*{complaint}"):
        experiment(tmp_path, text)


def test_a_file_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(OptionsError, match=r"nowhere\.yaml: cannot be read"):
        YamlDocument(tmp_path / "nowhere.yaml")
    (tmp_path / "bytes.yaml").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(OptionsError, match="save it as UTF-8"):
        YamlDocument(tmp_path / "bytes.yaml")


# Delays.


@pytest.mark.parametrize(
    ("given", "mean"),
    [
        ("none", 0.0),
        ({"kind": "constant", "mean": 0.02}, 0.02),
        ({"kind": "gaussian", "mean": 0.02, "std": 0.001}, 0.02),
        ({"kind": "exponential", "mean": 0.02}, 0.02),
        ({"kind": "straggler", "mean": 0.05, "worker": 2}, 0.05),
    ],
)
def test_delays(given: Any, mean: float) -> None:
    seconds = make_delay_sampler(parse_delay(given), seed=1, workers=range(3))
    found = [seconds(2) for _ in range(3000)]
    assert np.mean(found) == pytest.approx(mean, rel=0.06) and min(found) >= 0
    again = make_delay_sampler(parse_delay(given), seed=1, workers=range(3))
    for _ in range(10):
        again(1)
    assert [again(2) for _ in range(5)] == found[:5]
    if "straggler" in str(given):
        assert again(1) == 0


def test_a_delay_is_never_less_than_none() -> None:
    seconds = make_delay_sampler(parse_delay({"kind": "gaussian", "mean": 0.0, "std": 1.0}), seed=0, workers=range(2))
    found = [seconds(1) for _ in range(100)]
    assert min(found) == 0 and Counter(found)[0] > 30


# Results.


def result(name: str = "a", **more: Any) -> RunResult:
    points = [
        {"samples": 10 * k, "updates": k, "seconds": 0.1 * k, "bytes": 100.0 * k, "val_loss": 1 / k, "val_acc": k / 10}
        for k in (1, 2, 3)
    ]
    epochs = [{"epoch": 1, "updates": 3, "bytes_up": 200, "bytes_down": 100, "staleness": {"histogram": [2, 1]}}]
    known = {"name": name, "options": {}, "outcome": "done", "seconds": 0.3, "workers": 2, "points": points}
    return RunResult(**{**known, "epochs": epochs, **more})


def test_updates_and_bytes_of_a_point_lie_between_the_ends_of_epochs() -> None:
    epochs = [
        {"samples": 100, "updates": 10, "bytes_up": 50, "bytes_down": 50},
        {"samples": 300, "updates": 20, "bytes_up": 0, "bytes_down": 100},
    ]
    assert add_running_totals([{"samples": 50}, {"samples": 200}, {"samples": 300}], epochs) == [
        {"samples": 50, "updates": 5.0, "bytes": 50.0},
        {"samples": 200, "updates": 20.0, "bytes": 150.0},
        {"samples": 300, "updates": 30.0, "bytes": 200.0},
    ]


def test_a_result_goes_through_its_file(tmp_path: Path) -> None:
    one = result(points=[{"samples": 1, "val_loss": float("nan")}])
    one.write(tmp_path / "one.json")
    assert "NaN" not in (tmp_path / "one.json").read_text()
    assert read_result(tmp_path / "one.json") == result(points=[{"samples": 1, "val_loss": None}])
    (tmp_path / "torn.json").write_text("{")
    with pytest.raises(DataError, match=r"torn\.json: is not the result of a run"):
        read_result(tmp_path / "torn.json")


def test_a_metric_that_was_not_finite() -> None:
    point = {"samples": 1, "val_loss": None, "nodes": {"1": {"val_loss": None}}}
    assert math.isnan(metric_value(point, "val_loss")) and math.isnan(result(points=[point]).best("val_loss"))


def test_best_values_and_the_nodes() -> None:
    one = result()
    assert (one.best("val_loss"), one.best("val_acc")) == (1 / 3, 0.3)
    assert [is_higher_better(name) for name in ("val_acc", "val_loss", "consensus")] == [True, False, False]
    point = {"val_acc": 0.9, "nodes": {"1": {"val_acc": 0.5}, "2": {"val_acc": 0.7}}}
    assert metric_value(point, "val_acc") == pytest.approx(0.6) and metric_value({"val_acc": 0.9}, "val_acc") == 0.9
    assert list(node_ranges(result(points=[point]), "val_acc")) == [(0.5, 0.7)]


def test_the_table() -> None:
    lines = list(csv.DictReader(format_csv([result("a"), result("b", points=[])]).splitlines()))
    assert lines[0]["run"] == "a" and lines[0]["updates"] == "3" and lines[0]["bytes"] == "300"
    assert float(lines[0]["best_val_acc"]) == 0.3 and lines[1]["val_acc"] == ""
    on_graph = {"val_acc": 0.9, "nodes": {"1": {"val_acc": 0.5}, "2": {"val_acc": 0.7}}}
    (line,) = csv.DictReader(format_csv([result(points=[on_graph])]).splitlines())
    ends = {name: float(line[name]) for name in ("val_acc", "least_val_acc", "greatest_val_acc", "val_acc_of_the_mean")}
    assert ends == pytest.approx(dict(zip(ends, (0.6, 0.5, 0.7, 0.9), strict=True)))
    text = format_table([result("a"), result("a longer name")]).splitlines()
    assert text[0].startswith("run ") and len({len(line) for line in text}) == 1


def test_runs_are_grouped_by_what_they_were_made_for() -> None:
    """At most six in a panel; who lacks the option that panels go by is in all of them."""
    algorithms, graphs = ("DiNNO", "DSGT", "DSGD"), ("cycle", "star")
    names = [f"{one} graph={graph}" for one in algorithms for graph in graphs]
    groups = group_runs([*names, "each alone"])
    assert [(group.title, list(group.members)) for group in groups] == [
        (f"graph={graph}", [*algorithms, "each alone"]) for graph in graphs
    ]
    assert groups[1].members == {**{one: f"{one} graph=star" for one in algorithms}, "each alone": "each alone"}
    assert [(group.title, list(group.members)) for group in group_runs(names)] == [("", names)]
    fixed = group_runs([*names, "one star"], fixed={"one star": {"graph": "star", "lr": "0.1"}})
    assert [list(group.members) for group in fixed] == [[*algorithms], [*algorithms, "one star"]]


def test_runs_are_grouped_by_as_few_options_as_can_be() -> None:
    made = [f"a lr={lr} batch={batch} split={split}" for lr in (1, 2, 3) for batch in (8, 9) for split in "xy"]
    groups = group_runs([*made, "b split=x"], max_size=4)
    assert [(group.title, list(group.members)) for group in groups] == [
        (f"lr={lr}, batch={batch}", ["a split=x", "a split=y", "b split=x"]) for lr in (1, 2, 3) for batch in (8, 9)
    ]
    plain = group_runs([str(number) for number in range(14)])
    assert [len(group.members) for group in plain] == [4, 5, 5]
    assert [name for group in plain for name in group.members] == [str(number) for number in range(14)]


def test_recorded_options_read_like_names(tmp_path: Path) -> None:
    runs = """
runs:
  - {name: a, mode: dsgt, workers: 3}
  - {name: b, mode: dsgt, workers: 3, delays: [none, "straggler:mean=0.5"], lr: [0.1, 0.25]}
"""
    found = [format_options(run.recorded()) for run in experiment(tmp_path, runs).runs]
    assert [one["delays"] for one in found] == ["none", "none", "none", "straggler:mean=0.5", "straggler:mean=0.5"]
    assert [one["lr"] for one in found[1:]] == ["0.1", "0.25"] * 2


def test_names_of_files() -> None:
    assert slug("DiNNO graph=cycle lr=0.005") == "DiNNO_graph=cycle_lr=0.005"
    assert slug("../../etc") == "etc" and slug("///") == "run"


def test_a_folder_of_its_own_day_by_day(tmp_path: Path) -> None:
    """What was begun goes on in its folder on another day; another experiment of that name has one of its own."""
    texts = SMALL, SMALL.replace("seed: 4", "seed: 5")
    first, changed = (experiment(tmp_path, text).with_options(folder=tmp_path) for text in texts)
    monday, tuesday = datetime.date(2026, 3, 2), datetime.date(2026, 3, 3)
    files = ExperimentFiles(first, monday)
    files.create({"nnlo": "1"}, {})
    assert files.path == tmp_path / "2026-03-02_some"
    assert ExperimentFiles(first, tuesday).path == files.path
    assert ExperimentFiles(changed, tuesday).path == tmp_path / "2026-03-03_some"
    numbered = ExperimentFiles(changed, monday)
    numbered.create({"nnlo": "1"}, {})
    assert numbered.path == tmp_path / "2026-03-02_some_2"
    assert ExperimentFiles(changed, tuesday).path == numbered.path and ExperimentFiles(first, monday).path == files.path
    assert ExperimentFiles(first.with_options(virtual=True), monday).path == tmp_path / "2026-03-02_some_3"


def test_another_model_or_other_data_are_another_experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    places = [Path(name) for name in ("net.py", "a.h5", "a.list")]
    for place in places:
        place.write_text("a.h5\n")
    text = SMALL.replace("  model: mlp", "  model: net.py\n  train_data: a.list")
    found = []
    for place in (None, *places):
        if place:
            place.write_text("a.h5\nb.h5\n")
        files = ExperimentFiles(experiment(tmp_path, text).with_options(folder=tmp_path), datetime.date(2026, 3, 2))
        files.create({}, {})
        found.append(files.path.name)
        assert ExperimentFiles(experiment(tmp_path, text).with_options(folder=tmp_path)).path == files.path
    assert found == [f"2026-03-02_some{end}" for end in ("", "_2", "_3", "_4")]


def test_files_of_the_same_size_are_told_apart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.list").write_text("a.h5\n")
    text, found = SMALL.replace("  model: mlp", "  model: mlp\n  train_data: a.list"), []
    for content in ("one", "two", "one"):
        Path("a.h5").write_text(content)
        files = ExperimentFiles(experiment(tmp_path, text).with_options(folder=tmp_path), datetime.date(2026, 3, 2))
        files.create({}, {})
        found.append(files.path.name)
    assert found == ["2026-03-02_some", "2026-03-02_some_2", "2026-03-02_some"]


def test_another_ready_made_data_set_is_another_experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """MNIST takes the place of the digits once it is prepared."""
    found = []
    for name in ("digits", "mnist"):
        monkeypatch.setattr("nnlo.experiments.files.ready", lambda sets, name=name: name)
        files = ExperimentFiles(experiment(tmp_path, SMALL).with_options(folder=tmp_path))
        files.create({}, {})
        found.append(files.path)
    assert found[0] != found[1]


def test_a_worker_of_several_ranks_counts_once(tmp_path: Path) -> None:
    (run,) = experiment(tmp_path, "runs: [{name: a, n_processes: 2}]").runs
    history = {"epochs": [], "validations": [], "train_samples": 9, "ranks": 5, "seconds": 1.0, "outcome": "done"}
    arguments = {"n_masters": 1, "n_processes": 2}
    assert result_from_history(run, {**history, "arguments": arguments}, virtual=True).workers == 2


def test_the_description_in_the_folder_can_be_run_again(tmp_path: Path) -> None:
    first = experiment(tmp_path, "runs: [{name: '1e5'}, {name: '1.5'}, {name: 'no'}]").with_options(folder=tmp_path)
    files = ExperimentFiles(first)
    files.create({}, {})
    again = Experiment.read(YamlDocument(files.path / "experiment.yaml"), RunFactory())
    assert [run.name for run in again.runs] == ["1e5", "1.5", "no"]
    assert ExperimentFiles(first.with_options(verbose=True)).path == files.path, "how much is shown changes no result"


def test_workers_alone_need_no_number_of_workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nnlo.experiments.planner.world_comm", lambda: SimpleNamespace(size=4))
    text = "experiment: {model: mlp, solo: true}\nruns: [{name: a}, {name: b, workers: 2}]"
    found = ExperimentPlanner(document(tmp_path, text), experiment(tmp_path, text), RunFactory()).experiment
    assert [run.workers for run in found.runs] == [3, 2]


@pytest.mark.sweep
@pytest.mark.slow
def test_masters_and_teams_take_ranks_of_their_own(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each run has the four workers that are asked for, of which the last one is slow."""
    path = tmp_path / "trees.yaml"
    path.write_text(
        "experiment: {workers: 4, model: mlp, epochs: 1, batch: 50, synchronous: true, solo: true,\n"
        "  delays: 'straggler:worker=4,mean=1'}\n"
        "runs: [{name: a, n_masters: 3, n_processes: [1, 2]}, {name: b}]"
    )
    code, _, err = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path)
    assert code == 0, err
    (summary,) = tmp_path.glob("*/summary.csv")
    with summary.open(newline="") as file:
        runs = [row for row in csv.DictReader(file) if row["run"][0] in "ab"]
    assert {(row["workers"], row["updates"]) for row in runs} == {("4", "8")} and len(runs) == 3
    assert all(7 < float(row["seconds"]) < 9 for row in runs)


@pytest.mark.parametrize(("size", "workers"), [(5, [4, 2, 2, 2]), (7, [6, 4, 3, 2])])
def test_workers_fill_the_ranks(size: int, workers: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nnlo.experiments.planner.world_comm", lambda: SimpleNamespace(size=size))
    text = (
        "experiment: {model: mlp}\n"
        "runs: [{name: a}, {name: b, n_masters: 3}, {name: c, n_processes: 2}, {name: d, n_processes: 2, workers: 2}]"
    )
    found = ExperimentPlanner(document(tmp_path, text), experiment(tmp_path, text), RunFactory()).experiment
    assert [run.workers for run in found.runs] == workers


def test_ranks_for_masters_are_asked_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nnlo.experiments.planner.world_comm", lambda: SimpleNamespace(size=5))
    text = "runs: [{name: a, model: mlp, n_masters: 3, workers: 4}]"
    with pytest.raises(OptionsError, match="4 workers take 7 ranks, not 5: mpirun -np 7"):
        ExperimentPlanner(document(tmp_path, text), experiment(tmp_path, text), RunFactory())


def test_the_baseline_of_votes_has_a_rate_for_gradients(tmp_path: Path) -> None:
    text = "experiment: {model: mlp, solo: true, workers: 2}\nruns: [{name: a, mode: vote}]"
    assert all(run.options.get("lr", 1.0) > 5e-4 for run in experiment(tmp_path, text).baselines)


# The drivers.


SHOWN, STRAGGLER = "[val_acc, consensus]", "{kind: straggler, mean: 0.2}"


def test_what_only_other_runs_have_may_be_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (path := tmp_path / "small.yaml").write_text(SMALL.replace("seed: 4", f"show: {SHOWN}"))
    code, out, err = drive(ExperimentDriver, capsys, path, "--virtual", "--only", "server", "--folder", tmp_path / "a")
    assert code == 0 and "server" in out, err


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.curves
def test_an_experiment_on_the_virtual_clock(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """All that it leaves; what is complete is not run again; the same file gives the same numbers."""
    path = tmp_path / "small.yaml"
    path.write_text(SMALL.replace("  seed: 4", f"  seed: 4\n  solo: true\n  show: {SHOWN}\n  delays: {STRAGGLER}"))
    code, out, err = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path / "a")
    assert (code, err) == (0, "")
    (folder,) = (tmp_path / "a").iterdir()
    names = ["graph lr=0.05", "graph lr=0.1", "server", "each alone", "one process, all data"]
    assert [line["run"] for line in csv.DictReader((folder / "summary.csv").open())] == names
    assert read_result(folder / "runs" / "one_process_all_data.json").points[-1]["bytes"] == 0
    assert {one.name for one in folder.iterdir()} == {
        "experiment.yaml", "inputs.json", "versions.json", "runs", "figures", "summary.csv", "graph_cycle.txt",
        "graph_cycle.png", "means.csv",
    }  # fmt: skip
    assert (folder / "graph_cycle.txt").read_text() == "0 1\n0 2\n1 2\n"
    pictures = {one.name for one in (folder / "figures").iterdir()}
    assert pictures == {"val_acc.png", "consensus.png", "staleness.png"}
    resolved = yaml.safe_load((folder / "experiment.yaml").read_text())
    assert [(one["name"], one["delays"]["worker"]) for one in resolved["runs"]] == [(name, 1) for name in names[:3]]
    server = read_result(folder / "runs" / "server.json")
    assert server.virtual and server.workers == 3 and server.seconds > 0.2 * 1437 / 50 / 3 / 3
    assert len(server.points) == 2
    assert max(len(entry["staleness"]["histogram"]) for entry in server.epochs) > 5  # of the worker that is delayed

    before = (folder / "runs" / "server.json").stat().st_mtime_ns
    code, out, _ = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path / "a")
    assert code == 0 and (folder / "runs" / "server.json").stat().st_mtime_ns == before
    drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path / "b", "--only", "graph,server")
    (again,) = (tmp_path / "b").iterdir()
    for name in ("graph_lr=0.05.json", "server.json"):
        assert json.loads((again / "runs" / name).read_text()) == json.loads((folder / "runs" / name).read_text())

    picture = tmp_path / "some.png"
    words = (folder, again, "--only", "graph", "--x", "rounds,bytes", "--output", picture)
    code, out, err = drive(PlotResults, capsys, *words)
    assert (code, out, err) == (0, f"{picture}\n", "") and picture.stat().st_size > 10_000
    for words, complaint in (
        ([tmp_path], "holds no results of runs"),
        ([folder, "--metric", "f1"], "--metric f1: the runs have val_loss, val_acc"),
        ([folder, "--only", "z"], "--only z: no run has such a name"),
        ([folder, "--x", "hours"], "--x: unknown value 'hours': choose from epochs, rounds, seconds, bytes"),
        ([folder, "--output", picture], "already there"),
        ([], "name the folder of an experiment"),
    ):
        code, _, err = drive(PlotResults, capsys, *words)
        assert code == 2 and complaint in err and len(err.splitlines()) == 1


def run_twice(tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str) -> tuple[list[str], str, str, str]:
    """Run an experiment of which one run fails, twice: the outcomes, stdout and stderr, and the second stdout."""
    path = tmp_path / "small.yaml"
    path.write_text(text)
    code, out, err = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path)
    assert code == 1
    (table,) = tmp_path.glob("*/summary.csv")
    outcomes = [line["outcome"] for line in csv.DictReader(table.open())]
    _, again, _ = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path)
    return outcomes, out, err, again


@pytest.mark.slow
def test_a_run_that_fails_costs_the_others_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = (
        "experiment: {workers: 2, model: mlp, epochs: 1, mode: allreduce, optimizer: sgd}\n"
        "runs: [{name: a, lr: [1e+30, 0.1]}]"
    )
    outcomes, _, err, again = run_twice(tmp_path, capsys, text)
    assert outcomes == ["failed", "done"]
    assert "ExperimentDriver: 1 of 2 runs failed: a lr=1e+30: failed: 10 updates" in err
    assert "2 runs, 1 of them complete" in again and "a lr=0.1: val_loss" not in again


@pytest.mark.slow
def test_a_run_that_diverges_is_not_complete_and_one_that_a_rule_stops_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = (
        "experiment: {workers: 2, model: mlp, epochs: 2, batch: 300, mode: allreduce, optimizer: sgd}\n"
        "runs: [{name: a, lr: 1e+30}, {name: b, lr: 0.1, epochs: 9, target_metric: 'val_acc,>,0'}]"
    )
    outcomes, out, err, again = run_twice(tmp_path, capsys, text)
    assert outcomes == ["diverged", "stopped"]
    assert "1 of 2 runs failed: a: diverged: val_loss was inf or nan at the end\n" in err
    assert "s on the virtual clock, stopped early\n" in out
    assert "2 runs, 1 of them complete" in again and "b: val_loss" not in again


@pytest.mark.slow
def test_data_that_go_bad_cost_their_run_alone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    path, train = tmp_path / "small.yaml", MPIManager.train

    def spoilt(manager: MPIManager) -> Any:
        if manager.job.seed == 1:
            raise DataError("digits.h5: cannot be read")
        return train(manager)

    monkeypatch.setattr(MPIManager, "train", spoilt)
    path.write_text("experiment: {workers: 2, model: mlp, epochs: 1}\nruns: [{name: a, seed: [1, 2]}]")
    code, _, err = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path)
    assert code == 1 and "1 of 2 runs failed: a seed=1: failed: digits.h5: cannot be read" in err


WHEEL, RHO, SPLIT, HIDDEN = (
    SMALL.replace("mode: dsgt", f"{option}\n    mode: dsgt")
    for option in ("graph: wheel", "rho: 1", "data_split: 'dirichlet:alpha=1e-9'", "model_params: {hiden: 3}")
)


@pytest.mark.parametrize(
    ("text", "words", "complaint"),
    [
        (SMALL, ["--virtual", "--only", "x"], "--only x: no run has such a name: there are graph lr=0.05, graph"),
        (SMALL.replace("  workers: 3\n", ""), ["--virtual"], "line 2: --virtual needs to know how many workers"),
        (SMALL, [], "ExperimentDriver needs ranks: mpirun -np 4 ExperimentDriver ..., or --virtual"),
        (SMALL, ["--processes", "2"], "--processes is for --virtual: over MPI, each run takes all ranks"),
        (WHEEL, ["--virtual"], "line 9: run 'graph lr=0.05': --graph wheel needs at least 4"),
        (HIDDEN, ["--virtual"], "line 9: run 'graph lr=0.05': --model-params: model 'mlp' has no parameter 'hiden'"),
        (RHO, ["--virtual"], "line 9: run 'graph lr=0.05': --rho is not read by --mode dsgt"),
        (
            SPLIT.replace("3", "40"),
            ["--virtual"],
            "line 9: run 'graph lr=0.05': --data-split dirichlet:alpha=1e-09: wor",
        ),
        (
            SMALL.replace("lr: 0.05", "delays: 'straggler:worker=9'"),
            ["--virtual"],
            "line 12: run 'server': delays: there",
        ),
        (
            SMALL.replace("mode: downpour", "hogwild: true"),
            ["--virtual"],
            "line 12: run 'server': --hogwild needs shared memory, which --virtual does not",
        ),
        (
            SMALL.replace("mode: downpour", "n_masters: 3"),
            ["--virtual"],
            "line 12: run 'server': 3 workers cannot be divided equally among 2 masters: change either number",
        ),
        (SMALL.replace("seed: 4", "show: [f1]"), ["--virtual"], "line 7: show: no run has 'f1': there are consensus, "),
    ],
)
def test_nothing_runs_where_one_run_cannot(
    text: str, words: list[str], complaint: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "small.yaml"
    path.write_text(text)
    code, out, err = drive(ExperimentDriver, capsys, path, *words, "--folder", tmp_path / "a")
    assert (code, out) == (2, "") and complaint in err and len(err.splitlines()) == 1, err
    assert not (tmp_path / "a").exists()


def test_a_folder_that_cannot_be_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "small.yaml"
    path.write_text(SMALL)
    (tmp_path / "file").write_text("")
    code, _, err = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path / "file")
    assert code == 2 and "cannot be written" in err and len(err.splitlines()) == 1
