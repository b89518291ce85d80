"""The whole analysis of some weights, as every rank runs it."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice, pairwise, takewhile
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.lists import resolve_files
from nnlo.data.loader import Batch, BatchLoader, GeneratorLoader
from nnlo.data.plan import ProbeBatch, TrainingDataPlan, ValidationDataPlan
from nnlo.errors import DataError, OptionsError
from nnlo.landscape import measures
from nnlo.landscape.objective import Objective, Point, read_point
from nnlo.landscape.options import LandscapeOptions
from nnlo.manager import MPIManager
from nnlo.manager.data_cache import copy_to_cache
from nnlo.manager.data_setup.readers import order_columns
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.manager.devices import assign_devices
from nnlo.manager.order.separate_files import list_training_files
from nnlo.manager.setup.own_model import build_model
from nnlo.manager.setup.probe import adapt_to_facts, probe_validation
from nnlo.manager.sharing import all_gather_tensors
from nnlo.manager.weighting import resolve_weights
from nnlo.model import check_fit, load_weights, user_code
from nnlo.model.inspect.state import SavedState
from nnlo.model.replica import batch_on_device, place_model, place_objective, try_on_device
from nnlo.model.weight_files import get_trained_names
from nnlo.reporting.loggers.progress import QuietTqdm
from nnlo.runtime.accelerator import use_device
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.scoped import deterministic_kernels
from nnlo.runtime.threads import own_placement, set_threads, set_threads_alone
from nnlo.tensors import module_state
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.loading.new_buffers import list_new_buffers
from nnlo.tensors.named import compute_checksum, parameter_dtype, saved_name
from nnlo.tensors.placement import HOST, device_of, on_host
from nnlo.tensors.structure import list_arrays
from nnlo.topology import Topology
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.data import find_training_split, plan_validation_data

#: A file that --weights takes, a state_dict, a model, or a copy of its state.
Weights: TypeAlias = str | os.PathLike[str] | Mapping[str, Any] | nn.Module | module_state.ModuleState


@dataclass(frozen=True, kw_only=True)
class Analysis:
    """What to measure. It is the same on all ranks, and each of them awaits `run`.

    Attributes:
        manager: That of a training, for its model, loss, data and seed. It does not train.
        weights: The minima, each with a name.
        trajectories: By the name of each run, its snapshots with their epochs.
        verbose: Whether rank 0 shows progress.
    """

    manager: MPIManager
    weights: Sequence[tuple[str, Weights]]
    trajectories: Mapping[str, Sequence[tuple[float, Weights]]] = field(default_factory=dict)
    options: LandscapeOptions
    devices: DeviceArguments
    verbose: bool = False

    def __post_init__(self) -> None:
        if "path" in self.options.measure and len(self.weights) < 2:
            raise OptionsError("--measure path is between several --weights: name another file")
        if "plane" in self.options.measure and not self.trajectories:
            raise OptionsError("--measure plane needs --snapshots: train with --snapshots-per-epoch")

    async def run(self, transport: Transport) -> dict[str, Any]:
        """The contents of landscape.json. Raises OptionsError or DataError, on all ranks."""
        with deterministic_kernels(self.devices.deterministic):
            device = (await assign_devices(transport, self.devices, range(transport.size))).devices[transport.rank]
            use_device(device)
            with redirect_default_device(device):
                return await self._measure(transport, torch.device(device))

    async def _measure(self, transport: Transport, device: torch.device) -> dict[str, Any]:
        if not isinstance(transport, VirtualTransport):
            set_threads(transport.rank, await all_gather_tensors(transport, own_placement()), ())
        elif transport.size == 1:
            set_threads_alone()
        job = await run_on_all(transport, self._job_with_files)
        with ExitStack() as copies, self.manager.job.release_on_exit():
            job = await copy_to_cache(transport, job, copies)
            module, minima, trajectories = await run_on_all(transport, partial(self._load_points, job))
            await run_on_all(transport, partial(place_model, module, device))
            samples = await run_on_all(transport, partial(_read_samples, job, module, self.options.samples))
        await _require_agreement(transport, minima, samples)
        objective = await run_on_all(transport, partial(_make_objective, transport, module, samples, device))
        names = [name for name, _ in self.weights]
        summaries = [await _summarize(objective, samples, *minimum) for minimum in zip(names, minima, strict=True)]
        joint: dict[str, Any] = {}
        if trajectories:
            passes = self.options.grid**2 + sum(len(run.points) for run in trajectories)
            with self._progress(objective, "plane", passes):
                joint["plane"] = await measures.measure_plane(objective, trajectories, self.options)
        joint |= await self._measure_paths(objective, minima)
        for summary, point in zip(summaries, minima, strict=True):
            summary |= await self._measure_minimum(objective, point, summary["weights"])
        return {
            "model": job.builder.name,
            "parameters": objective.size,
            "samples": sum(batch.samples for batch in samples.train),
            "val_samples": sum(batch.samples for batch in samples.validation),
            "options": {**self.options.recorded(), "seed": job.seed},
            **summaries[0],
            **({"others": summaries[1:]} if summaries[1:] else {}),
            **joint,
        }

    def _job_with_files(self) -> JobPlan:
        job = self.manager.job
        train_files = list_training_files(self.manager.train_list, job.data, job.scored_files)
        val_files = resolve_files(self.manager.val_list, "--val-data")
        return JobPlan.of(job).add(train_files=train_files, val_files=val_files)

    def _load_points(self, job: JobPlan) -> tuple[nn.Module, list[Point], list[measures.Trajectory]]:
        """The model, the minima and the trajectories."""
        with isolated_rng(job.seed):
            module = on_host(build_model(job))
        first = _load_point(module, self.weights[0][1], None)
        minima = [first, *(_load_point(module, weights, first) for _, weights in self.weights[1:])]
        trajectories = [
            measures.Trajectory(name, [epoch for epoch, _ in run], [_load_point(module, w, first) for _, w in run])
            for name, run in self.trajectories.items()
            if self.options.wants("plane")
        ]
        return module, minima, trajectories

    async def _measure_minimum(self, objective: Objective, point: Point, name: str) -> dict[str, Any]:
        options = self.options
        by_kind = {
            "spectrum": (measures.measure_spectrum, options.lanczos_starts * options.lanczos_steps),
            "trace": (measures.measure_trace, options.probes),
            "sharpness": (measures.measure_sharpness, options.ascent_steps + 2),
            "scaled": (measures.measure_scaled, options.lanczos_steps),
            "slice": (measures.measure_slice, options.points),
            "surface": (measures.measure_surface, options.grid**2),
        }
        results: dict[str, Any] = {}
        for kind, (measure, passes) in by_kind.items():
            if options.wants(kind):
                with self._progress(objective, f"{kind} of {Path(name).name}", passes):
                    generator = torch.Generator().manual_seed(self.manager.job.seed)
                    results |= await measure(objective, point, options, generator)
        return results

    async def _measure_paths(self, objective: Objective, minima: Sequence[Point]) -> dict[str, Any]:
        if len(minima) < 2 or not self.options.wants("path"):
            return {}
        paths = []
        for (start, end), ((first, _), (second, _)) in zip(pairwise(minima), pairwise(self.weights), strict=True):
            with self._progress(objective, f"path to {Path(second).name}", 2 * self.options.points - 1):
                path = await measures.measure_path(objective, start, end, self.options)
            paths.append({"from": first, "to": second, **path})
        return {"barrier": max(path["barrier"] for path in paths), "paths": paths}

    @contextmanager
    def _progress(self, objective: Objective, title: str, passes: int) -> Iterator[None]:
        """Show a bar for a measure that takes at most so many passes over the samples."""
        is_quiet = objective.transport.rank > 0 or not self.verbose
        interval = 0.1 if sys.stderr.isatty() else 10.0
        with QuietTqdm(desc=title, total=passes, unit="pass", mininterval=interval, disable=is_quiet) as bar:
            objective.on_pass = bar.update
            yield
            bar.total = bar.n


def _load_point(module: nn.Module, weights: Weights, like: Point | None) -> Point:
    if isinstance(weights, str | os.PathLike):
        load_weights(module, Path(weights), varying=list_new_buffers(module))
    elif isinstance(weights, Mapping):
        names = module_state.read_state_dict(module).keys()
        with user_code("the weights do not fit the model"):
            module_state.load_state_dict(module, {name: weights[name] for name in weights if saved_name(name) in names})
    else:
        tensors, extra = module_state.copy_state(weights) if isinstance(weights, nn.Module) else weights
        module_state.check_parameters(module, tensors, "the model that has the weights")
        module_state.write_tensors(module, tensors)
        module_state.write_extra(module, extra)
    return read_point(module, like)


async def _require_agreement(transport: Transport, minima: Sequence[Point], samples: _LoadedBatches) -> None:
    """Raises OptionsError on all ranks unless they have the same weights and the same samples."""
    if transport.size == 1:
        return
    parts = {
        "weights": [tensor for point in minima for tensor in point.values()],
        "samples": list_arrays([(batch.x, batch.y) for batch in samples.train]),
    }
    for name, arrays in parts.items():
        checksum = hash(tuple(compute_checksum(torch.as_tensor(array, device="cpu")) for array in arrays))
        differ = len(set(await all_gather_object(transport, checksum))) > 1
        fault = OptionsError(f"the ranks have different {name}: give all ranks the same values, or start only one rank")
        await raise_on_all(transport, fault if differ else None)


async def _summarize(objective: Objective, samples: _LoadedBatches, name: str, point: Point) -> dict[str, Any]:
    """Loss and metrics of a minimum, and the gap to validation. Raises DataError if its loss is not finite."""
    (loss,) = await objective.losses(1, lambda _: point)
    fault = DataError(f"{name}: the loss is {loss}: give the weights of a training that did not diverge")
    await raise_on_all(objective.transport, None if math.isfinite(loss) else fault)

    def evaluate() -> dict[str, Any]:
        train = objective.evaluate(point, samples.train, samples.job.metrics)
        summary = {"weights": name, **train, "loss": loss}
        if samples.validation:
            validation = objective.evaluate(point, samples.validation, samples.job.metrics)
            summary |= {f"val_{metric}": value for metric, value in validation.items()}
            summary["gap"] = validation["loss"] - train["loss"]
        return summary

    own = await run_on_all(objective.transport, dict if objective.transport.rank else evaluate)
    return dict((await all_gather_object(objective.transport, own))[0])


def _make_objective(
    transport: Transport, module: nn.Module, samples: _LoadedBatches, device: torch.device
) -> Objective:
    """The objective of a module on `device`. Raises OptionsError if it does not work there."""
    job = samples.job
    if device != HOST:
        x, y = batch_on_device(samples.train[0], module)
        loss, metrics = place_objective(job.loss, job.metrics, device, module)
        with isolated_rng(job.seed):
            try_on_device(module, lambda: check_fit(module, x, y, loss, metrics))
    return Objective(transport, module, job.loss, samples.train, job.seed)


@dataclass(frozen=True)
class _LoadedBatches:
    """Batches in memory, and the job with its weighted loss and its adapted step."""

    job: JobPlan
    train: Sequence[Batch]
    validation: Sequence[Batch]


def _read_samples(job: JobPlan, module: nn.Module, limit: int) -> _LoadedBatches:
    """Read the samples as the job's training would, the same on every rank, and try the model on them.

    Reads about `limit` samples each of the training and validation data; all for 0. Raises OptionsError or DataError.
    """
    job = order_columns(job, get_trained_names(module))
    alone = job.add(topology=Topology.of(2, 1, 1), data_split=None)

    async def plan(transport: Transport) -> tuple[JobPlan, TrainingDataPlan, ValidationDataPlan | None]:
        split = alone.add(earlier_split=await find_training_split(transport, alone))
        weighted = split.add(loss=await resolve_weights(transport, split, module))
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
        placed = job.with_placed_objective(device_of(module), module)
        with SavedState(module) as state:
            job = adapt_to_facts(job, probe_validation(placed, state, sample))
    return _LoadedBatches(job, train, validation)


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
