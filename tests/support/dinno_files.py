"""Experiment files in the format of DiNNO's authors."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from nnlo.cli.experiment import ExperimentArguments, load_planner
from nnlo.experiments.planner import ExperimentPlanner

METRICS = ["forward_pass_count", "validation_loss", "consensus_error", "top1_accuracy", "current_epoch"]


def problem(name: str, **optimizer: Any) -> dict[str, Any]:
    return {
        "problem_name": name,
        "train_batch_size": 64,
        "val_batch_size": 128,
        "verbose_evals": False,
        "metrics": METRICS,
        "metrics_config": {"evaluate_frequency": 20},
        "optimizer_config": {**optimizer, "profile": False},
    }


def published(**changes: Any) -> dict[str, Any]:
    """The settings of the published runs on MNIST."""
    adam = {"primal_optimizer": "adam", "persistant_primal_opt": False, "lr_decay_type": "log", "rho_init": 0.5}
    adam |= {"primal_lr_start": 0.005, "primal_lr_finish": 0.0005, "rho_scaling": 1.0003, "primal_iterations": 2}
    experiment: dict[str, Any] = {
        "name": "some",
        "output_metadir": "results",
        "use_cuda": True,
        "writeout": True,
        "data_split_type": "hetero",
        "loss": "NLL",
        "graph": {"num_nodes": 10, "type": "cycle", "p": 0.3, "gen_attempts": 100},
        "model": {"num_filters": 3, "kernel_size": 5, "linear_width": 64},
        "individual_training": {"train_solo": False, "optimizer": "adam", "lr": 0.005, "epochs": 6, "verbose": True},
    }
    problems = {
        "problem1": problem("dinno", alg_name="dinno", outer_iterations=2000, **adam),
        "problem2": problem("dsgt", alg_name="dsgt", outer_iterations=2000, alpha=0.005, init_grads=True),
        "problem3": problem("dsgd", alg_name="dsgd", outer_iterations=2000, alpha0=0.005, mu=0.001),
    }
    return {"experiment": {**experiment, **changes}, "problem_configs": problems}


def experimenter(tmp_path: Path, content: Any) -> ExperimentPlanner:
    path = tmp_path / "theirs.yaml"
    path.write_text(content if isinstance(content, str) else yaml.safe_dump(content, sort_keys=False))
    return load_planner(ExperimentArguments(file=path, virtual=True))
