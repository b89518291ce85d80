"""The task of `nnlo doctor --train`, a small CNN on HDF5 files, and its training in plain torch.

Nothing here uses nnlo, so that a fault of nnlo cannot reach both sides of the comparison.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import h5py
import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

IMAGE_SHAPE = (1, 16, 16)
CLASSES = 10
FILES = 2
RATE = 0.02
MOMENTUM = 0.9
#: The devices on which torch's SyncBatchNorm has kernels.
SYNC_NORM_DEVICES = ("cuda", "xpu")


class DoctorTask(NamedTuple):
    """One pass over files in `folder`, in `steps` global batches of `batch` samples."""

    folder: Path
    dtype: torch.dtype
    steps: int
    batch: int

    @property
    def precision(self) -> str:
        return str(self.dtype).removeprefix("torch.")

    @property
    def files(self) -> list[str]:
        return [str(self.folder / f"{self.precision}-{number}.h5") for number in range(FILES)]

    def write_files(self) -> None:
        """Write noisy images of a pattern for each class. The seed gives all hosts the same samples."""
        random = np.random.default_rng(0)
        patterns = random.random((CLASSES, *IMAGE_SHAPE), np.float32)
        for name in self.files:
            labels = random.integers(CLASSES, size=self.steps // FILES * self.batch)
            with h5py.File(name, "w", locking=False) as file:
                file["features"] = patterns[labels] + random.random((len(labels), *IMAGE_SHAPE), np.float32)
                file["labels"] = labels

    def read_batches(self, rank: int, ranks: int) -> Iterator[tuple[Tensor, Tensor]]:
        """The part of one rank of each global batch, in the order of the files."""
        local_batch = self.batch // ranks
        for name in self.files:
            with h5py.File(name, "r", locking=False) as file:
                features = file["features"]
                labels = file["labels"]
                for start in range(rank * local_batch, len(labels), self.batch):
                    rows = slice(start, start + local_batch)
                    yield torch.from_numpy(features[rows]), torch.from_numpy(labels[rows])

    def build_model(self) -> nn.Sequential:
        """The same CNN at each call. It has no ReLU or max pooling, whose kinks would magnify rounding errors."""
        torch.default_generator.manual_seed(0)
        layers: list[nn.Module] = []
        for inputs, outputs in pairwise((IMAGE_SHAPE[0], 32, 64, 64)):
            layers.append(nn.Conv2d(inputs, outputs, 3, padding=1, bias=False))
            layers += [nn.BatchNorm2d(outputs), nn.Tanh(), nn.AvgPool2d(2)]
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 2 * 2, CLASSES)).to(self.dtype)


class TimedWeights(NamedTuple):
    """The weights and buffers after a training, on the CPU, and the seconds of its median step."""

    state: dict[str, Tensor]
    step_seconds: float


class StepTimer:
    """Times the steps of a model from one forward pass to the next, in the same way for every kind of training."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        starts: list[float] = []
        model.register_forward_pre_hook(lambda *_: starts.append(time.perf_counter()))
        self._starts = starts

    def finish(self, steps: int) -> TimedWeights:
        """The result of the training. The first quarter of its `steps` loads kernels, and is not timed."""
        timed = self._starts[steps // 4 - steps :]
        state = {name: tensor.cpu() for name, tensor in self._model.state_dict().items()}
        return TimedWeights(state, median(end - start for start, end in pairwise(timed)))


class _SumOverRanks(torch.autograd.Function):
    """An all-reduce with a gradient."""

    @staticmethod
    def forward(context: Any, values: Tensor) -> Tensor:
        total = values.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total)
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return _SumOverRanks.forward(context, gradient)


class _PortableSyncBatchNorm(nn.BatchNorm2d):
    """What torch's SyncBatchNorm computes in training, for any device. All local batches must have the same size."""

    def forward(self, input: Tensor) -> Tensor:
        assert self.running_mean is not None and self.running_var is not None
        assert self.num_batches_tracked is not None and self.momentum is not None
        axes = (0, 2, 3)
        count = input.numel() // self.num_features * dist.get_world_size()
        sums = torch.stack([input.sum(axes), (input * input).sum(axes)])
        mean, mean_square = _SumOverRanks.apply(sums) / count  # type: ignore[no-untyped-call]
        variance = mean_square - mean * mean
        with torch.no_grad():
            self.running_mean.lerp_(mean, self.momentum)
            self.running_var.lerp_(variance * count / (count - 1), self.momentum)
            self.num_batches_tracked.add_(1)
        scale = self.weight * torch.rsqrt(variance + self.eps)
        shift = self.bias - mean * scale
        return torch.addcmul(shift[:, None, None], input, scale[:, None, None])


def train_with_ddp(task: DoctorTask, device: torch.device) -> TimedWeights:
    """Train on all ranks of torch's default process group, with BatchNorm over the global batch."""
    model = task.build_model()
    ranks = dist.get_world_size()
    norm_class = nn.SyncBatchNorm if device.type in SYNC_NORM_DEVICES else _PortableSyncBatchNorm
    for index, layer in enumerate(model):
        if isinstance(layer, nn.BatchNorm2d) and ranks > 1:
            model[index] = norm_class(layer.num_features, dtype=task.dtype)
    timer = StepTimer(model.to(device))
    _train(DistributedDataParallel(model), task.read_batches(dist.get_rank(), ranks), device, task.dtype)
    return timer.finish(task.steps)


def train_alone(task: DoctorTask) -> dict[str, Tensor]:
    """Train on whole batches in this process, on the CPU; returns the weights and buffers."""
    model = task.build_model()
    _train(model, task.read_batches(0, 1), torch.device("cpu"), task.dtype)
    return model.state_dict()


def _train(
    model: nn.Module, batches: Iterator[tuple[Tensor, Tensor]], device: torch.device, dtype: torch.dtype
) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=MOMENTUM)
    for features, labels in batches:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(features.to(device, dtype)), labels.to(device))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
