"""Files written for nn_distributed_training: their translation, and their errors."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from safetensors.torch import load_file

from nnlo.drivers import ExperimentDriver
from nnlo.errors import OptionsError
from nnlo.experiments.dinno_import import translate_dinno_file
from nnlo.experiments.results import read_result
from nnlo.experiments.yaml_document import YamlDocument
from tests.support.dinno_files import METRICS, experimenter, problem, published
from tests.support.experiments import drive


def test_the_published_settings(tmp_path: Path) -> None:
    found = experimenter(tmp_path, published())
    options = found.experiment.options
    assert (options.name, options.folder, options.solo) == ("some", Path("results"), False)
    assert {run.workers for run in found.runs} == {10}
    assert options.show == ("forward_passes", "val_loss", "consensus_unit", "val_acc", "own_epochs")
    _, passed = translate_dinno_file(YamlDocument(tmp_path / "theirs.yaml"))
    assert passed == ["profile", "use_cuda"]
    common = {
        "model": "conv1", "data_split": "label", "loss": "categorical_crossentropy", "graph": "cycle", "batch": 64,
        "model_params": {"normalize": True, "num_filters": 3, "kernel_size": 5, "linear_width": 64}, "rounds": 2000,
        "val_batch": 128, "results": {"metrics": METRICS},
    }  # fmt: skip
    plain = {"optimizer": "sgd", "momentum": 0.0}
    assert {run.name: run.options for run in found.runs} == {
        "dinno": {
            **common, "mode": "dinno", "rho": 0.5, "rho_scale": 1.0003, "primal_steps": 2, "optimizer": "adam",
            "persistent_optimizer": False, "lr": 0.005, "schedule": "log", "schedule_params": {"end": 0.1},
        },
        "dsgt": {**common, **plain, "mode": "dsgt", "lr": 0.005, "init_grads": True},
        "dsgd": {**common, **plain, "mode": "dsgd", "lr": 0.005, "dsgd_mu": 0.001, "dsgd_order": "combine-then-adapt"},
    }  # fmt: skip
    dinno, dsgt, _ = (found.build_manager(run, found.create_world(run)).job for run in found.runs)
    assert (dinno.config.training.rounds, dinno.validate_every, dsgt.validate_every) == (2000, 20 * 10 * 2, 20 * 10)
    assert (dinno.data.batch_size, dinno.val_data.batch_size) == (64, 128)


def test_what_older_files_call_otherwise(tmp_path: Path) -> None:
    content = published(model={"num_filters": 2, "kernal_width": 4, "linear_width": 8}, data_split_type="random")
    content["experiment"]["graph"]["type"] = "random"
    content["experiment"]["individual_training"]["train_solo"] = True
    adam = {"primal_optimizer": "adamw", "primal_lr": 0.01, "outer_iterations": 7, "persistent_primal_opt": True}
    cadmm = problem("c", alg_name="cadmm", rho_init=1.0, rho_scaling=1.0, primal_iterations=5, **adam)
    cadmm["evaluate_frequency"] = cadmm.pop("metrics_config")["evaluate_frequency"]
    found = experimenter(tmp_path, {**content, "problem_configs": {"one": cadmm}})
    run, alone, whole = found.runs
    wanted = {"mode": "dinno", "lr": 0.01, "rounds": 7, "optimizer": "adamw", "persistent_optimizer": True, "rho": 1.0}
    assert run.options.items() >= {**wanted, "data_split": "even", "graph_p": 0.3, "graph_attempts": 100}.items()
    assert run.options["model_params"]["kernel_size"] == 4 and "schedule" not in run.options
    for one in (alone, whole):
        assert one.options.items() >= {"optimizer": "adam", "lr": 0.005, "epochs": 6}.items()
        assert "rounds" not in one.options


def test_further_algorithms(tmp_path: Path) -> None:
    problems = {
        "a": problem("a", alg_name="prox-pda", outer_iterations=7, beta=2.0, primal_iterations=3),
        "b": problem("b", alg_name="next", outer_iterations=7, alpha0=0.1, mu=0.01, tau=20.0, l1=0.5),
        "c": problem("c", alg_name="choco", outer_iterations=7, alpha=0.1, gamma=0.4, compress="sign"),
    }
    a, b, c = (run.options.items() for run in experimenter(tmp_path, {**published(), "problem_configs": problems}).runs)
    assert a >= {"mode": "prox-pda", "prox_beta": 2.0, "prox_steps": 3, "rounds": 7}.items()
    assert b >= {"mode": "next", "lr": 0.1, "next_mu": 0.01, "next_tau": 20.0, "next_l1": 0.5}.items()
    assert c >= {"mode": "choco", "lr": 0.1, "choco_gamma": 0.4, "compress": "sign"}.items()


TEXT = yaml.safe_dump(published(), sort_keys=False)


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ("type: cycle", "type: tree", "line 10: type: 'tree' is none of cycle, complete, wheel, random"),
        (
            "num_nodes: 10",
            "num_nodes: 10\n    colour: 1",
            "line 10: unknown setting 'colour': there are num_nodes, type",
        ),
        ("data_split_type: hetero", "data_split_type: x", "line 6: data_split_type: 'x' is none of hetero, random"),
        ("loss: NLL", "loss: MSE", "line 7: loss: 'MSE' is none of NLL"),
        ("alg_name: dsgt", "alg_name: sgp", "alg_name: 'sgp' is none of dinno, cadmm, dsgt, dsgd"),
        ("    - top1_accuracy\n", "    - f1\n", "metrics: 'f1' is none of forward_pass_count, validation_loss"),
        ("alpha: 0.005", "alpha: 0.005\n      beta: 1", "unknown setting 'beta': there are alpha, init_grads"),
        ("alpha: 0.005", "alpha: fast", "lr must be a number, not 'fast'"),
        (
            "primal_lr_finish: 0.0005",
            "primal_lr_finish: 0",
            "log needs a primal_lr_start and a primal_lr_finish above 0",
        ),
        ("num_filters: 3", "num_filters: 3\n    depth: 2", "unknown setting 'depth': there are num_filters"),
        ("train_solo: false", "train_solo: false\n    rate: 2", "unknown setting 'rate': there are train_solo"),
        ("problem_name: dsgt", "problem_name: dinno", "the run 'dinno' has the name of another run"),
        ("  loss: NLL", "  loss: NLL\n  seed: x", "line 8: --seed must be a whole number, not 'x'"),
    ],
)
def test_an_error_names_the_line_of_their_file(tmp_path: Path, old: str, new: str, complaint: str) -> None:
    assert old in TEXT
    with pytest.raises(OptionsError) as raised:
        experimenter(tmp_path, TEXT.replace(old, new, 1))
    assert str(raised.value).startswith(f"{tmp_path / 'theirs.yaml'}, line ") and complaint in str(raised.value)


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        ({"experiment": {}, "problem_configs": {}}, "problem_configs: it is empty"),
        ({"experiment": {}, "problem_configs": []}, "problem_configs: expected settings by name"),
        ({"problem_configs": {"a": {}}}, "experiment: expected settings by name"),
        ({"experiment": {}, "problem_configs": {"a": {"train_batch_size": 2}}}, "a: no optimizer_config"),
    ],
)
def test_what_is_not_there(tmp_path: Path, content: Any, complaint: str) -> None:
    with pytest.raises(OptionsError, match=complaint):
        experimenter(tmp_path, content)


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.curves
def test_it_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Their figures at their points; nothing is left where nothing is to be written."""
    monkeypatch.chdir(tmp_path)
    content = published(model={"num_filters": 1, "kernel_size": 9, "linear_width": 8}, name="b")
    content["experiment"]["graph"] = {"num_nodes": 4, "type": "wheel"}
    for one in content["problem_configs"].values():
        one["train_batch_size"], one["optimizer_config"]["outer_iterations"] = 8, 6
        one["metrics_config"]["evaluate_frequency"] = 3
    path = tmp_path / "theirs.yaml"
    path.write_text(yaml.safe_dump(content))
    code, out, err = drive(ExperimentDriver, capsys, path, "--virtual")
    assert code == 0 and "no effect in nnlo: profile, use_cuda" in err, err
    (folder,) = (tmp_path / "results").iterdir()
    assert "forward_passes 96" in out and "own_epochs" in out
    for name, steps in (("dinno", 2), ("dsgt", 1), ("dsgd", 1)):
        result = read_result(folder / "runs" / f"{name}.json")
        assert [point["updates"] for point in result.points][-1] == 6
        nodes = [[node["forward_passes"] for node in point["nodes"].values()] for point in result.points]
        assert nodes[-1] == [6 * 8 * steps] * 4 and [3 * 8 * steps] * 4 in nodes
    head = (folder / "summary.csv").read_text().splitlines()[0].split(",")
    others = re.compile("(best|least|greatest)_.*|.*_of_the_mean")
    assert [name for name in head if not others.fullmatch(name)][7:] == [
        "forward_passes", "val_loss", "consensus_unit", "val_acc", "own_epochs", "bytes_sent",
    ]  # fmt: skip
    assert {"forward_passes.png", "consensus_unit.png"} <= {one.name for one in (folder / "figures").iterdir()}
    content["experiment"] |= {"writeout": False, "output_metadir": "nothing"}
    path.write_text(yaml.safe_dump(content))
    code, out, _ = drive(ExperimentDriver, capsys, path, "--virtual")
    assert code == 0 and "b: 3 runs" in out and not (tmp_path / "nothing").exists()
    assert out.splitlines()[-4].split()[:4] == ["run", "outcome", "epochs", "updates"]


@pytest.mark.curves
def test_each_update_is_kept_and_levels_are_drawn(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = """
experiment:
  {workers: 2, model: mlp, batch: 100, rounds: 5, keep_batches: true, show: [val_acc], evaluate_every: 2 rounds}
runs: [{name: votes, mode: vote, count_usages: true}]
"""
    path = tmp_path / "ours.yaml"
    path.write_text(text)
    code, _, err = drive(ExperimentDriver, capsys, path, "--virtual", "--folder", tmp_path / "a")
    assert (code, err) == (0, "")
    (folder,) = (tmp_path / "a").iterdir()
    kept = load_file(folder / "runs" / "votes.safetensors")
    assert kept.keys() == {"samples", "staleness", "loss", "acc"} and all(one.shape == (5,) for one in kept.values())
    assert kept["samples"].tolist() == [200.0 * (k + 1) for k in range(5)]
    (entry,) = read_result(folder / "runs" / "votes.json").epochs
    assert float(kept["loss"].mean()) == pytest.approx(entry["loss"]) and kept["loss"].dtype == torch.float64
    assert [point["samples"] for point in read_result(folder / "runs" / "votes.json").points] == [400, 800, 1000]
    assert {one.name for one in (folder / "figures").iterdir()} == {"val_acc.png", "levels.png"}
    assert json.loads((folder / "runs" / "votes.json").read_text())["outcome"] == "done"
