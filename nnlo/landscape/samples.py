"""The model, the loss and the samples of a job, as its training would have them, for one rank."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count, islice, takewhile

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.base import Transport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.loader import Batch, BatchLoader, GeneratorLoader
from nnlo.data.plan import ProbeBatch, TrainingDataPlan, ValidationDataPlan
from nnlo.errors import DataError
from nnlo.manager.data_setup import plan_training_data
from nnlo.manager.order.columns import order_columns
from nnlo.manager.setup.probe import adapt_to_facts, probe_validation
from nnlo.manager.weighting import resolve_weights
from nnlo.model.inspect.state import SavedState
from nnlo.model.weight_files import get_trained_names
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.placement import device_of
from nnlo.topology import Topology
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.data import find_training_split, plan_validation_data


@dataclass(frozen=True)
class LoadedBatches:
    """Batches in memory, and the job with its weighted loss and its adapted step."""

    job: JobPlan
    train: Sequence[Batch]
    validation: Sequence[Batch]


def read_samples(job: JobPlan, module: nn.Module, limit: int) -> LoadedBatches:
    """Read the same samples as any other rank does, and try the model on them.

    Args:
        job: The job, with its files.
        module: Its model.
        limit: About how many samples to read of the training data, and of the validation data; 0 for all.

    Raises:
        OptionsError, DataError: If the data cannot be read, or do not fit the model.
    """
    job = job.add(column_order=order_columns(job, get_trained_names(module)))
    alone = job.trying(replace(job.request, topology=Topology.of(2, 1, 1), data_split=None))

    async def plan(transport: Transport) -> tuple[JobPlan, TrainingDataPlan, ValidationDataPlan | None]:
        split = alone.add(earlier_split=await find_training_split(transport, alone))
        weighted = split.add(label_weights=await resolve_weights(transport, split, module))
        train = await plan_training_data(transport, weighted)
        return weighted, train, await plan_validation_data(transport, weighted, train.held_out, train.sample)

    with isolated_rng(job.seed):
        planned = VirtualWorld(2).run(plan)
        assert planned is not None
        job, train_plan, val_plan = planned
        dtype = parameter_dtype(module)
        train = _read_batches(train_plan.accuracy_batches.make_loader(dtype), train_plan.samples, limit)
        validation = _read_batches(val_plan.make_loader(dtype), val_plan.samples, limit) if val_plan else []
        sample = train_plan.sample or ProbeBatch(train[0].x, train[0].y, batch=train[0])
        job = adapter_of(module).adapt_job(job, sample)
        placed = job.add(placed_objective=job.objective.to(device_of(module), module))
        with SavedState(module) as state:
            job = job.add(probed_objective=adapt_to_facts(job, probe_validation(placed, state, sample)))
    return LoadedBatches(job, train, validation)


def _read_batches(loader: BatchLoader, samples: int | None, limit: int) -> list[Batch]:
    """Batches with about `limit` of the `samples`: evenly spaced, since data may be sorted, or a generator's first."""
    first = loader.read(0, 0)
    if first is None:
        raise DataError("there is no sample to compute the loss on: give data that have some")
    wanted = math.ceil(limit / first.samples) if limit else None
    total = 0 if samples is None or isinstance(loader, GeneratorLoader) else math.ceil(samples / first.samples)
    stride = max(1.0, total / wanted) if wanted else 1.0
    later = (loader.read(0, int(number * stride)) for number in islice(count(), 1, wanted))
    return [first, *filter(None, takewhile(lambda batch: batch is not None, later))]
