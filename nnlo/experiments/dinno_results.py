"""`results:` of a run on a graph: the metrics of each node in a .pt file, laid out as nn_distributed_training does."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.nn.utils import parameters_to_vector

from nnlo.data.loader import Batch
from nnlo.errors import OptionsError
from nnlo.lidar import Drive, Survey
from nnlo.lidar.maps import predict_density
from nnlo.model.replica import evaluate_on_device
from nnlo.model.step.modes import eval_without_grad
from nnlo.options import Options, option
from nnlo.storage.io.weights import copy_state_dict
from nnlo.training.callbacks import Logs
from nnlo.training.nodes import NodeCallback, NodeView
from nnlo.training.plan.job_plan import JobPlan

#: The metrics that a validation has too, with their names there.
SHOWN_METRICS = {
    "forward_pass_count": "forward_passes",
    "validation_loss": "val_loss",
    "consensus_error": "consensus_unit",
    "top1_accuracy": "val_acc",
    "current_epoch": "own_epochs",
}
_LIDAR_METRICS = ("mesh_grid_density", "current_position")
METRICS = (*SHOWN_METRICS, "validation_as_vector", "train_loss_moving_average", "current_graph", *_LIDAR_METRICS)
#: mesh_grid_density is at every so many pixels.
_MESH_STEP = 8


@dataclass(frozen=True, kw_only=True)
class ResultsOptions(Options):
    """The settings under `results`."""

    metrics: tuple[str, ...] = option((), help="what to record at each evaluation")
    file: str | None = option(None, help="the start of the files' names (default the name of the run)")
    save_models: bool = option(False, help="also save the last weights of each node")
    tloss_decay: float = option(0.2, help="weight of a batch in train_loss_moving_average", above=0, at_most=1)
    mesh_only_at_end: bool = option(False, help="record mesh_grid_density only at the last evaluation")

    def check(self) -> None:
        if unknown := [name for name in self.metrics if name not in METRICS]:
            raise OptionsError(f"metrics: {unknown[0]!r} is none of {', '.join(METRICS)}")

    def check_job(self, job: JobPlan, has_lidar: bool, validates: bool) -> None:
        """Raises OptionsError if the job cannot give these results."""
        if not validates or job.request.validate_every == 0:
            raise OptionsError("results are recorded at validations, and the run has none: give val_data")
        impossible = {"validation_as_vector"} if has_lidar else set(_LIDAR_METRICS)
        impossible |= set() if "acc" in job.validation_names else {"top1_accuracy"}
        if names := sorted(impossible.intersection(self.metrics)):
            raise OptionsError(f"metrics: these data and this loss have no {names[0]}: drop it")


class ResultsRecorder(NodeCallback):
    """Records the metrics before the first round, at the interval of validation, and after the last round.

    `survey` has the robots, if the nodes are any. With `is_solo`, the nodes train alone, and only last results count.
    """

    def __init__(self, options: ResultsOptions, survey: Survey | None, is_solo: bool) -> None:
        super().__init__()
        self._options = options
        self._survey = survey
        self._is_solo = is_solo
        self._results: dict[Any, Any] = {} if is_solo else {name: [] for name in options.metrics}
        self._models: dict[int, dict[str, Tensor]] = {}
        self._averages: list[dict[int, float]] = [{}]
        self._last: Logs = {}
        self._loss_factor = 1.0

    @property
    def _view(self) -> NodeView:
        assert self.nodes is not None
        return self.nodes

    def _val_batches(self) -> Iterator[Batch]:
        assert self._view.make_val_loader is not None
        return self._view.make_val_loader().iter_batches(0)

    def record_round(self, samples: int, losses: Mapping[int, float]) -> None:
        super().record_round(samples, losses)
        kept = (1 - self._options.tloss_decay) ** self._view.job.algorithm.sync_every
        before = self._averages[-1]
        changed = {node: kept * before.get(node, loss) + (1 - kept) * loss for node, loss in losses.items()}
        self._averages.append(before | changed)

    def on_train_begin(self, logs: Logs) -> None:
        job = self._view.job
        batches = [(batch.x, batch.y, batch.samples) for batch in self._val_batches()]
        # Their loss is the sum of the batches' means; for classes, divided by the number of samples.
        samples = sum(size for _, _, size in batches)
        self._loss_factor = math.ceil(samples / job.val_data.batch_size) / (1 if self._survey else samples)
        metrics = evaluate_on_device(self.manager.model, batches, job.loss, job.metrics)
        node = {"forward_passes": 0, **{f"val_{name}": value for name, value in metrics.items()}}
        self.on_test_end({"samples": 0, "nodes": dict.fromkeys(range(job.topology.workers), node)})

    def on_test_end(self, logs: Logs) -> None:
        job = self._view.job
        rounds = self.rounds[logs["samples"]]
        every = job.validate_every or 1
        is_due = not rounds or rounds * job.step_batches // every > (rounds - 1) * job.step_batches // every
        self._last = logs
        if is_due and not self._is_solo:
            self._record([name for name in self._options.metrics if not self._is_only_at_end(name)])
            self._last = {**logs, "is_recorded": True}

    def on_train_end(self, logs: Logs) -> None:
        if self._is_solo:
            self._record_solo()
            return
        metrics = self._options.metrics
        self._record(list(filter(self._is_only_at_end, metrics) if "is_recorded" in self._last else metrics))
        if "mesh_grid_density" in metrics:
            self._results["mesh_inputs"] = self._mesh_inputs()
        if self._options.save_models:
            self._models = {node: copy_state_dict(model) for node, model in self.node_models()}

    def _is_only_at_end(self, name: str) -> bool:
        return name == "mesh_grid_density" and self._options.mesh_only_at_end

    def _record(self, names: list[str]) -> None:
        for name in names:
            self._results[name].append(self._measure(name))

    def _record_solo(self) -> None:
        columns = {"validation_loss": self._measure("validation_loss").tolist()}
        if self._survey:
            columns["mesh_grid_density"] = list(self._measure("mesh_grid_density"))
            columns["mesh_grid"] = [self._mesh_inputs()] * len(columns["validation_loss"])
        else:
            columns["validation_accuracy"] = self._measure("top1_accuracy").tolist()
        for node, values in enumerate(zip(*columns.values(), strict=True)):
            self._results[node] = dict(zip(columns, values, strict=True))

    def _measure(self, name: str) -> Any:
        """A metric at the last validation."""
        job = self._view.job
        rounds = self.rounds[self._last["samples"]]
        models = self.node_models()
        match name:
            case "forward_pass_count":
                return int(self._column(name)[0])
            case "validation_loss":
                return self._column(name) * self._loss_factor
            case "top1_accuracy":
                return self._column(name)
            case "current_epoch":
                return self._column(name).floor() if rounds else torch.zeros_like(self._column(name))
            case "consensus_error":
                vectors = [parameters_to_vector(model.parameters()).detach() for _, model in models]
                units = normalize(torch.stack(vectors), dim=1)
                exact_distances = torch.cdist(units, units, compute_mode="donot_use_mm_for_euclid_dist")
                return exact_distances, (units - units.mean(0)).norm(dim=1, keepdim=True)
            case "validation_as_vector":
                return {node: self._find_correct(model) for node, model in models}
            case "train_loss_moving_average":
                averages = [self._averages[rounds].get(node, 0.0) for node in range(job.topology.workers)]
                return torch.tensor(averages, device="cpu")
            case "current_graph":
                return self._view.links(rounds)
        assert self._survey is not None
        if name == "current_position":
            return torch.from_numpy(Drive(self._survey, job).positions(rounds))
        mesh = self._survey.plan.mesh(_MESH_STEP)
        return torch.stack([predict_density(model, mesh, job.loss).reshape(-1, 1) for _, model in models])

    def _column(self, name: str) -> Tensor:
        values = [node.get(SHOWN_METRICS[name], math.nan) for node in self._last.get("nodes", {}).values()]
        return torch.tensor(values, dtype=torch.float64, device="cpu")

    def _mesh_inputs(self) -> Tensor:
        assert self._survey is not None
        return torch.tensor(self._survey.plan.mesh(_MESH_STEP).reshape(-1, 2), dtype=torch.float32, device="cpu")

    def _find_correct(self, model: nn.Module) -> Tensor:
        """Whether the model gets the class of each validation sample right, shape (samples, 1)."""
        correct = []
        with eval_without_grad(model):
            for batch in self._val_batches():
                labels = batch.y.reshape(batch.samples, -1)
                classes = labels.argmax(1, keepdim=True) if labels.shape[1] > 1 else labels
                correct.append(model(batch.x).argmax(1, keepdim=True) == classes)
        return torch.cat(correct)

    def contents(self) -> dict[str, Any]:
        """The contents of each file, by the end of its name."""
        return {"_results.pt": self._results, **({"_models.pt": self._models} if self._models else {})}
