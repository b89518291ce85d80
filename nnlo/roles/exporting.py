"""Prepares the export of the trained model: example inputs, and a trial of each format before training."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from nnlo.data.loader import as_batch
from nnlo.errors import DataError
from nnlo.manager.data_probe import ProbeBatch, first_batch
from nnlo.roles.context import RankContext
from nnlo.training.io.export import Exports
from nnlo.training.job import Job


def tried_exports(paths: Mapping[str, Path], job: Job, setup: RankContext) -> Exports:
    """The exports of the model to `paths`, by format, each tried once. Only for rank 0.

    Raises OptionsError if the model cannot be exported in one of the formats.
    """
    exports = Exports(paths, inputs(setup.intake.sample or own_batch(job), setup.layout.dtype))
    exports.check(setup.module)
    return exports


def own_batch(job: Job) -> ProbeBatch:
    """The first batch of a user's generator, of which rank 0 has no sample yet. Raises DataError if there is none."""
    data = copy.copy(job.data)
    data.worker, data.num_workers, data.file_names = 0, 1, job.train_files
    found = first_batch(data)
    if found is None:
        raise DataError(f"generate_data() of {type(data).__name__} yields no sample to export the model with")
    return found


def inputs(sample: ProbeBatch, dtype: torch.dtype) -> list[Tensor]:
    """The inputs of a sample as the model's positional arguments."""
    x = as_batch(sample.x, sample.y, dtype).x
    return [x] if isinstance(x, Tensor) else list(x)
