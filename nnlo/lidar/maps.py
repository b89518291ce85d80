"""The maps that models hold, and a callback that keeps them as they grow."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.lidar.floor_plan import Points
from nnlo.lidar.survey import Drive, Survey
from nnlo.model import Loss
from nnlo.model.step.modes import eval_without_grad
from nnlo.tensors.default_device import redirect_default_device
from nnlo.training.callbacks import Logs
from nnlo.training.nodes import NodeCallback
from nnlo.training.plan.job_plan import JobPlan

#: The most pixels on the longer side of a kept map.
_MAP_PIXELS = 160
#: Once this many moments are kept, every second one is dropped.
_MAX_FRAMES = 48


def predict_density(model: nn.Module, points: Points, loss: Loss) -> Tensor:
    """The probability of a wall at the points, shape (...); `loss` tells whether the model returns logits."""
    with eval_without_grad(model), redirect_default_device("cpu"):
        output: Tensor = model(torch.tensor(points, dtype=torch.float32, device="cpu").reshape(-1, 2))
    density = output if loss.threshold else output.sigmoid()
    return density.reshape(points.shape[:-1])


def constant_loss(labels: Tensor, loss: Loss) -> float:
    """The loss of the best map that is the same everywhere: the mean of the labels, or their median."""
    densities = torch.stack([labels.mean(), labels.median()])
    outputs = densities if loss.threshold else densities.logit(1e-7)
    return min(float(loss(output.expand_as(labels), labels)) for output in outputs)


class MapRecorder(NodeCallback):
    """Keeps each robot's map at the start, at validations and at the end; without a graph, the one model's last."""

    def __init__(self, survey: Survey) -> None:
        super().__init__()
        self._survey = survey
        self._mesh = survey.plan.mesh(math.ceil(survey.plan.size.max() / _MAP_PIXELS))
        self._latest: dict[int, Tensor] = {}  # a lost robot keeps its last map
        self._frames: dict[int, dict[str, Any]] = {}
        self._validations = 0
        self._stride = 1

    def on_train_begin(self, logs: Logs) -> None:
        self._keep(0)

    def on_test_end(self, logs: Logs) -> None:
        self._validations += 1
        if self.nodes is None or self._validations % self._stride:
            return
        self._keep(self.rounds[logs["samples"]])
        if len(self._frames) > _MAX_FRAMES:
            self._frames = dict(list(self._frames.items())[::2])
            self._stride *= 2

    def on_train_end(self, logs: Logs) -> None:
        self._keep(max(self.rounds.values()))

    def _keep(self, round_number: int) -> None:
        job = JobPlan.of(self.manager.job)
        for node, model in self.node_models():
            density = predict_density(model, self._mesh, job.loss).nan_to_num(0.5).clamp(0, 1)
            self._latest[node] = (255 * density).round().byte()
        frame = {"round": round_number, "maps": torch.stack(list(self._latest.values()))}
        if self.nodes is not None and len(self._latest) == len(self._survey.robots):
            frame["links"] = self.nodes.links(round_number)
            if self._survey.options.window:
                frame["positions"] = torch.from_numpy(Drive(self._survey, job).positions(round_number))
        self._frames[round_number] = frame

    def contents(self) -> dict[str, Any]:
        """What the pictures need, as plain values and tensors."""
        constant = constant_loss(self._survey.validation.tensors[1], self.manager.job.loss)
        return {"frames": list(self._frames.values()), "constant_loss": constant}
