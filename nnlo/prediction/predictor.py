"""Prediction: all ranks run the model on chunks of the inputs, and the outputs arrive in the order of the rows."""

from __future__ import annotations

import dataclasses
import os
import random
import socket
import sys
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, TypeAlias, cast

import h5py
import numpy as np
import torch
from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import all_gather_object, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.comm.unasked_group import UnaskedGroup
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.micro_batches import take_micro_batches
from nnlo.data.hdf5.files import open_file
from nnlo.errors import DataError, NnloError, OptionsError, describe_with_location
from nnlo.io_errors import retry_io, suppress_unless_io_error
from nnlo.logs import LOG
from nnlo.manager.devices import assign_devices
from nnlo.manager.setup.lightning import attach_stand_ins
from nnlo.manager.sharing import all_gather_tensors
from nnlo.model import user_code
from nnlo.model.backward.derivatives import call_with_derivatives
from nnlo.model.batch_step import StepFunction, widen_16_bits
from nnlo.model.inputs import forward, match_input_names, name_array_parameter, split_labels
from nnlo.model.inspect.batch_hooks import apply_batch_hooks, has_batch_hooks
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts
from nnlo.model.inspect.state import SavedState
from nnlo.model.precision import refuse_idle_amp
from nnlo.model.replica import place_model
from nnlo.model.step.modes import eval_without_grad
from nnlo.model.weight_files import get_trained_names
from nnlo.open_loop import find_unfinished_loop
from nnlo.prediction.inputs import Chunk, DatasetInputs, FileInputs, split_into_chunks
from nnlo.reporting.loggers.progress import QuietTqdm
from nnlo.roles.broadcast import PIECE_BYTES, broadcast_state
from nnlo.roles.local_metrics import keep_metrics_local
from nnlo.runtime.accelerator import use_device
from nnlo.runtime.forks import EndForks
from nnlo.runtime.memory import MAX_KEPT_BYTES, release_freed_memory
from nnlo.runtime.rng import RngState, fingerprint_rng
from nnlo.runtime.scoped import deterministic_kernels
from nnlo.runtime.threads import own_placement, set_threads, set_threads_alone
from nnlo.runtime.watchdog import watched_batches
from nnlo.storage.io.atomic import atomic_write, catch_write_errors
from nnlo.storage.io.reserved_names import reserve_files
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.ownership import BorrowedModel
from nnlo.tensors.placement import move_attributes
from nnlo.tensors.structure import Inputs, is_dense, map_leaves, to_device
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.seeds import SeedPurpose, derive_seed

PREDICTIONS = "predictions"
#: The tensors in a model's output, by their paths in a file: "predictions", or "predictions/logits" and so on.
#: A list with an item for each sample is a numpy array of objects.
Outputs: TypeAlias = dict[str, Any]
_SINGLE_VALUES = (int, float, str, np.generic, type(None))


@dataclass(eq=False)
class Predictor:
    """Runs a model on one rank's share of the inputs. Every rank creates one, and calls the same method.

    Args:
        model: Has the same weights on all ranks. Afterwards it has the device and the modes that it had.
        batch: The rows that the model gets at once.
        verbose: Whether rank 0 shows progress.
        step: Returns the outputs for the model and a batch; None to call the model with the inputs of the batch.
        micro_batch: Batches that the data make themselves are cut to so many samples; None to leave them.
        amp: The 16-bit type of autocast; None for none. Outputs of 16 bits then become float32.

    Raises:
        DataError: If the features are groups with different members.
    """

    model: nn.Module
    sources: Sequence[FileInputs | DatasetInputs]
    batch: int
    devices: DeviceArguments
    verbose: bool
    step: StepFunction | None = None
    micro_batch: int | None = None
    amp: torch.dtype | None = None

    def __post_init__(self) -> None:
        if len({source.members for source in self.sources}) > 1:
            raise DataError("--predict: the groups of features have other members in some files: predict for each kind")
        refuse_idle_amp(self.model, self.amp)
        self._left_out: set[str] = set()
        self._keeps_lists = False
        self._open_source = 0
        self._tried_sizes: set[int] = set()
        self._row_shapes: dict[str, tuple[int, ...]] = {}
        self._unwatched: SavedState | None = None  # until the first batch has shown which weights it writes to

    async def collect(self, transport: Transport, reads_own_stream: bool) -> Tensor | dict[str, Any]:
        """The outputs for all rows: a tensor or list, or several by name or position. Raises NnloError on all ranks.

        The ranks can neither divide a stream nor compare theirs. With `reads_own_stream`, each rank goes through its
        own stream, and otherwise rank 0 does that for all.
        """
        self._keeps_lists = True
        is_apart = reads_own_stream and self.sources[0].is_stream
        parts = [outputs async for results in self._predict(transport, is_apart) for _, outputs in results if outputs]
        is_joined = len(parts) == 1 and not is_apart  # another rank's stream may be empty
        joined = parts[0] if is_joined else await run_on_all(transport, partial(_concatenate, parts))
        joined = {name: rows if isinstance(rows, Tensor) else rows.tolist() for name, rows in joined.items()}
        if PREDICTIONS in joined:
            return cast(Tensor, joined[PREDICTIONS])
        return {name.partition("/")[2]: tensor for name, tensor in joined.items()}

    async def write(
        self, transport: Transport, paths: Sequence[Path], attributes: Sequence[Mapping[str, str]], overwrite: bool
    ) -> None:
        """Have rank 0 reserve the paths, and write the outputs and attributes of each source to its path.

        Raises:
            NnloError: On all ranks; also if another job writes to one of the paths, whatever `overwrite` is.
        """
        lengths = [len(source) for source in self.sources]
        with ExitStack() as reservation, _PredictionWriter(paths, lengths, attributes, overwrite) as writer:
            await run_on_rank_zero(transport, partial(_reserve, paths, overwrite, reservation))
            async for results in self._predict(transport):
                await run_on_all(transport, partial(writer.add, [] if transport.rank else results))

    async def _predict(
        self, transport: Transport, is_apart: bool = False
    ) -> AsyncIterator[list[tuple[Chunk, Outputs]]]:
        """Yield the chunks of each round, in which every rank computes one, with their outputs.

        If `is_apart`, every rank computes all chunks by itself.
        """
        trained = (await all_gather_object(transport, get_trained_names(self.model) if transport.rank == 0 else {}))[0]
        known = trained or self.sources[0].names  # the order of the training's columns, or else of the first file's
        for source in self.sources:
            source.reorder_columns(known)
        assignment = await assign_devices(transport, self.devices, range(transport.size), keeps_trained=True)
        device = assignment.devices[transport.rank]
        if transport.size > 1:
            set_threads(transport.rank, await all_gather_tensors(transport, own_placement()), ())
        else:
            set_threads_alone()
        lengths = [len(source) for source in self.sources]
        chunks = split_into_chunks(lengths, self.batch, transport.size)
        is_quiet = transport.rank > 0 or not self.verbose
        interval = 0.1 if sys.stderr.isatty() else 10.0
        with (
            QuietTqdm(desc="predicting", total=sum(lengths), unit="row", mininterval=interval, disable=is_quiet) as bar,
            ExitStack() as loan,
        ):
            for source in self.sources:
                loan.callback(source.close)
            hosts = dict.fromkeys(range(transport.size), socket.gethostname())
            attach_stand_ins(self.model, transport.rank, hosts, loan, "predict")
            await run_on_all(transport, partial(self._place_model, torch.device(device), loan))
            if find_unfinished_loop():  # which must not train on what `forward` writes, as with `max_norm`
                self._unwatched = loan.enter_context(SavedState(self.model, is_sparing=True))
            sharing_ranks, place = (1, 0) if is_apart else (transport.size, transport.rank)
            while turn := list(islice(chunks, sharing_ranks)):
                compute = partial(self._compute, device, turn[place]) if place < len(turn) else Outputs
                own = await run_on_all(transport, compute)
                gathered = [own] if is_apart else await _gather_outputs(transport, own)
                bar.update(sum(chunk.stop - chunk.start for chunk in turn))
                yield list(zip(turn, gathered[: len(turn)], strict=True))
        left_out = set().union(*await all_gather_tensors(transport, self._left_out))
        if left_out and transport.rank == 0:
            names = ", ".join(sorted(left_out))
            LOG.warning("left out of the predictions, for lack of a row for each sample along axis 0: %s", names)

    def _place_model(self, device: torch.device, loan: ExitStack) -> None:
        """Move the model to `device` until `loan` is closed, unless it is there."""
        use_device(device)
        loan.enter_context(redirect_default_device(device))
        loan.enter_context(keep_metrics_local(self.model, [self.step], bool(UnaskedGroup.current)))
        if any(parameter.device != device for parameter in self.model.parameters()):
            loan.callback(BorrowedModel(self.model).give_back)
            place_model(self.model, device)

    def _forward(self, x: Any, device: str) -> Any:
        """As in training, tensors that the model has not registered follow it only if it fails without them."""
        x = to_device(x, device)
        call = partial(call_with_derivatives, self.step or forward)
        with torch.autocast(torch.device(device).type, self.amp) if self.amp else nullcontext():
            try:
                return call(self.model, x)
            except RuntimeError:
                move_attributes(self.model, torch.device(device))
                return call(self.model, x)

    def _compute(self, device: str, chunk: Chunk) -> Outputs:
        model = self.model
        source = self.sources[chunk.source]
        if chunk.source != self._open_source:
            self.sources[self._open_source].close()
            self._open_source = chunk.source
        parts = []
        with (
            user_code(f"predicting for {getattr(source, 'file', 'the data')}"),
            self._watch_first_batch() as watch,
            eval_without_grad(model),
            deterministic_kernels(self.devices.deterministic),
        ):
            for outputs, samples in watched_batches(self._run(device, source, chunk.start, chunk.stop, self.batch)):
                watch.close()
                if any(samples in rows.shape[1:] or not isinstance(rows, Tensor) for rows in outputs.values()):
                    self._try_other_size(device, source, samples)
                kept = {name: tensor for name, tensor in outputs.items() if name not in self._left_out}
                if not kept:
                    shapes = ", ".join(str(tuple(tensor.shape)) for tensor in outputs.values()) or "none"
                    others = "".join(f"; {name}" for name in sorted(self._left_out - outputs.keys()))
                    raise OptionsError(
                        f"the output of the model has no tensor with a row for each sample (shapes for {samples} "
                        f"samples: {shapes}{others}): return the samples along axis 0. A step= of nnlo.predict() "
                        "may return a tuple of such tensors, or a list with an item for each sample, such as "
                        "list(output.split(sizes))"
                    )
                parts.append(kept)
        return _concatenate(parts) if parts else {}

    def _watch_first_batch(self) -> ExitStack:
        """A context in which the weights that are to be restored are copied before a write; for the first batch."""
        watch = ExitStack()
        if self._unwatched:
            watch.enter_context(self._unwatched.watching())
            self._unwatched = None
        return watch

    def _run(
        self, device: str, source: FileInputs | DatasetInputs, start: int, stop: int, batch: int
    ) -> Iterator[tuple[Outputs, int]]:
        """Yield the outputs and the number of samples of each batch, and note the outputs that have other rows."""
        for whole, samples in self._cut(source.read(start, stop, batch, parameter_dtype(self.model))):
            outputs = self._take_tensors(self._call(whole, source.members, device))
            if samples > 1:
                self._row_shapes = _row_shapes({name: one for name, one in outputs.items() if one.ndim})
            elif any(tensor.shape[:1] != (1,) for tensor in outputs.values()):
                self._try_other_size(device, source, samples)
                for name, tensor in outputs.items():
                    if tensor.shape == self._row_shapes.get(name):  # squeeze() has taken the axis of the samples
                        outputs[name] = tensor[None]
            outputs = {name: tensor for name, tensor in outputs.items() if tensor.ndim}  # without a loss
            self._left_out |= {name for name, tensor in outputs.items() if len(tensor) != samples}
            yield outputs, samples

    def _cut(self, batches: Iterator[tuple[Any, int]]) -> Iterator[tuple[Any, int]]:
        """Yield the micro-batches of batches, each with its number of samples."""
        for whole, samples in batches:
            if self.micro_batch is None or samples <= self.micro_batch:
                yield whole, samples
                continue
            layout = BatchLayout("give a dataset of single samples", False)
            for part, rows in take_micro_batches(whole, samples, self.micro_batch, layout):
                yield part, rows.stop - rows.start

    def _call(self, batch: Any, members: Sequence[str], device: str) -> Any:
        """The output for a batch, whose inputs may go to `forward` by the names in `members`."""
        if names := match_input_names(self.model, members, has_step=self.step is not None):
            batch = map_leaves(batch, lambda part: isinstance(part, Inputs), lambda x: dict(zip(names, x, strict=True)))
        source = self.sources[0]
        # Inputs that come as one array are no batch of the form that Lightning's hooks expect.
        is_batch = isinstance(source, DatasetInputs) and (source.is_loader or not isinstance(batch, Tensor))
        if is_batch and has_batch_hooks(self.model):
            batch = apply_batch_hooks(self.model, batch, self.step)
        if self.step:
            return self._forward(batch, device)
        batch = adapter_of(self.model).drop_sample_weights(batch)
        x, labels = split_labels(self.model, batch)
        if isinstance(batch, Tensor) or isinstance(source, FileInputs):
            return self._forward(x, device)
        first = batch[0] if type(batch) in (tuple, list) else None
        arguments = "*batch[0]" if isinstance(first, (tuple, list)) else "..."
        advice = f"if forward() takes other parts of a batch, give step=lambda model, batch: model({arguments})"
        if not (labels is None or first is None or isinstance(first, (tuple, list, Mapping))):
            dropped = f"the last of the {len(batch)} items of a batch is left out as its labels"
            fix = "if it is an input, give ((a, b, ...), None), or step=lambda model, batch: model(*batch)"
            if not name_array_parameter(self.model, len(batch) - 1):
                fix = "to choose the inputs, give a step such as step=lambda model, batch: model(batch[0])"
            advice = f"{dropped}: {fix}"
        try:
            with EndForks():
                return self._forward(x, device)
        except NnloError:
            raise
        except Exception as error:
            raise OptionsError(f"predicting for the data: {describe_with_location(error)}; {advice}") from error

    def _take_tensors(self, output: Any) -> Outputs:
        """The tensors, arrays and lists in an output, on the CPU. Notes what else it has, but for single values."""
        outputs: Outputs = {}
        for name, part in _name_parts(output, PREDICTIONS, splits_lists=self.step is None):
            if name in outputs:
                raise OptionsError(f"the output of the model has two tensors at {name}: rename the key with a slash")
            if isinstance(part, Tensor):
                outputs[name] = widen_16_bits(part.cpu()) if self.amp else part.cpu()
            elif isinstance(part, np.ndarray) and part.dtype.kind in "biufc":
                outputs[name] = torch.from_numpy(part.copy())
            elif self._keeps_lists and isinstance(part, list):
                outputs[name] = np.fromiter(to_device(part, "cpu"), dtype=object)
            elif self._keeps_lists and isinstance(part, (tuple, np.ndarray)):
                outputs[name] = np.array(part, dtype=object)
            elif not isinstance(part, _SINGLE_VALUES):
                self._left_out.add(f"{name} (a {type(part).__name__}, not a tensor)")
        return outputs

    def _try_other_size(self, device: str, source: FileInputs | DatasetInputs, samples: int) -> None:
        """Find the axis of the samples where several have their length, as in the state of 2 layers for 2 samples."""
        if samples in self._tried_sizes or not source.has_rows or len(source) < 2:
            return
        can_grow = len(source) > samples and (samples == 1 or samples != self.micro_batch)
        size = samples + 1 if can_grow else samples - 1
        self._tried_sizes.add(samples)
        # The model may take batches of one size only.
        with suppress_unless_io_error("reading the data"), catch_kernel_asserts(torch.device(device)):
            next(self._run(device, source, 0, size, size))


def _name_parts(output: Any, name: str, splits_lists: bool) -> Iterator[tuple[str, Any]]:
    """The innermost parts of an output, with their paths. A list of arrays has parts only if `splits_lists`."""
    if dataclasses.is_dataclass(output) and not isinstance(output, Mapping):
        output = {field.name: getattr(output, field.name) for field in dataclasses.fields(output)}
    has_parts = isinstance(output, tuple) or (splits_lists and isinstance(output, list))
    if has_parts and not all(isinstance(item, _SINGLE_VALUES) for item in output):
        output = dict(zip(getattr(output, "_fields", range(len(output))), output, strict=True))
    if isinstance(output, Mapping):
        for key, item in output.items():
            yield from _name_parts(item, f"{name}/{key}", splits_lists)
    else:
        yield name, output


async def _gather_outputs(transport: Transport, own: Outputs) -> list[Outputs]:
    """The outputs of all ranks. Small ones take one message together, and large ones travel in pieces."""
    is_large = sum(rows.nbytes for rows in own.values() if is_dense(rows)) > PIECE_BYTES
    gathered = await all_gather_tensors(transport, None if is_large else own)
    for rank, outputs in enumerate(gathered):
        if outputs is None:
            is_root = rank == transport.rank
            gathered[rank] = await broadcast_state(transport, own if is_root else None, is_root)
    return gathered


def _concatenate(parts: Sequence[Outputs]) -> Outputs:
    """Join the rows of the parts, which are emptied."""
    if not parts:
        raise DataError("there is no sample to predict for: give data that have some")
    lists = {name for part in parts for name, rows in part.items() if not isinstance(rows, Tensor)}
    uneven = {name for name in lists if any(name not in part for part in parts)}  # as long as a batch only by chance
    for part in parts:
        for name in uneven:
            part.pop(name, None)
        _check_shapes(part, _row_shapes(parts[0]))
    return {name: _join_rows(deque(part.pop(name) for part in parts)) for name in list(parts[0])}


def _join_rows(parts: deque[Any]) -> Any:
    """Concatenate the parts, and free each once it is copied. The result takes memory only as it is written."""
    if not isinstance(parts[0], Tensor):
        return np.concatenate(parts)
    if not all(is_dense(part) and part.dtype == parts[0].dtype for part in parts):
        return torch.cat(list(parts))
    joined = parts[0].new_empty((sum(map(len, parts)), *parts[0].shape[1:]))
    start = 0
    freed_bytes = 0
    while parts:
        rows = joined[start : start + len(parts[0])]
        rows.copy_(parts.popleft())
        start += len(rows)
        freed_bytes += rows.nbytes
        if freed_bytes > MAX_KEPT_BYTES:
            release_freed_memory(freed_bytes)
            freed_bytes = 0
    return joined


def _row_shapes(outputs: Outputs) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape[1:]) for name, tensor in outputs.items()}


def _check_shapes(outputs: Outputs, expected: Mapping[str, tuple[int, ...]]) -> None:
    if _row_shapes(outputs) != expected:
        shapes = f"{expected} in one batch and {_row_shapes(outputs)} in another"
        raise DataError(f"the rows of the model's output have the shapes {shapes}: pad them to one length")


def _reserve(paths: Sequence[Path], overwrite: bool, stack: ExitStack) -> None:
    reserve_files(paths, "name another --output", stack)
    for path in paths:  # another job may have finished since this one has chosen its paths
        _check_free(path, overwrite)


def _check_free(path: Path, overwrite: bool) -> None:
    if path.exists() and not overwrite:
        raise OptionsError(f"{path} is there: give --overwrite, or name another --output")


class _PredictionWriter(ExitStack):
    """Writes chunks, which arrive in order. A file gets its name once it is complete."""

    def __init__(
        self, paths: Sequence[Path], lengths: Sequence[int], attributes: Sequence[Mapping[str, str]], overwrite: bool
    ) -> None:
        super().__init__()
        self._paths = paths
        self._lengths = lengths
        self._attributes = attributes
        self._overwrite = overwrite

    def add(self, results: Sequence[tuple[Chunk, Outputs]]) -> None:
        for chunk, outputs in results:
            self._write(chunk, outputs)

    def _write(self, chunk: Chunk, outputs: Outputs) -> None:
        path = self._paths[chunk.source]
        length = self._lengths[chunk.source]
        with catch_write_errors(path):
            if chunk.start == 0:
                self._file = self.enter_context(h5py.File(self.enter_context(atomic_write(path)), "w", locking=False))
                self._file.attrs.update(self._attributes[chunk.source])
                self._shapes = _row_shapes(outputs)
            _check_shapes(outputs, self._shapes)
            for name, tensor in (outputs or {PREDICTIONS: torch.empty(0, device="cpu")}).items():
                widened = tensor.float() if tensor.dtype is torch.bfloat16 else tensor
                values = widened.numpy()
                dataset = self._file.require_dataset(name, (length, *values.shape[1:]), values.dtype)
                dataset[chunk.start : chunk.stop] = values
            if chunk.stop == length:
                _check_free(path, self._overwrite)  # a job that was suspended may have lost its reservation
                self.close()


def drop_predictions(files: Sequence[str], features: str) -> list[str]:
    """The files without earlier predictions. If those are the `features`, only theirs among the files are dropped."""
    suffix = f"_{PREDICTIONS}.h5"
    own_names = {Path(file).stem + suffix for file in files}
    takes_predictions = features.strip("/").partition("/")[0] == PREDICTIONS

    def is_result(file: str) -> bool:
        if not file.endswith(suffix) or (takes_predictions and Path(file).name not in own_names):
            return False
        with open_file(file) as handle:
            return list(handle) == [PREDICTIONS]

    return [file for file in files if not retry_io(file, partial(is_result, file))]


def prediction_paths(files: Sequence[str], folder: Path, overwrite: bool) -> list[Path]:
    """The file of predictions for each input file; inputs from several folders get subfolders of those names.

    Raises:
        OptionsError: If two inputs would get the same file, or one exists that is an input or may not be overwritten.
    """
    inputs = [Path(os.path.abspath(file)) for file in files]
    common = os.path.commonpath([path.parent for path in inputs])
    paths = [folder / path.parent.relative_to(common) / f"{path.stem}_{PREDICTIONS}.h5" for path in inputs]
    seen: set[Path] = set()
    real_inputs = {os.path.realpath(file) for file in files}
    for path in paths:
        if os.path.realpath(path) in real_inputs:
            raise OptionsError(f"--predict: {path} is an input, and would be overwritten: name another --output")
        if path in seen:
            raise OptionsError(f"--predict: two files would both be written to {path}: name each once, or rename one")
        _check_free(path, overwrite)
        seen.add(path)
    return paths


def seed_rank(transport: Transport) -> RngState:
    """Give each of several ranks its own streams; returns the state that drawing their seeds has left.

    Each global generator draws its own seed, since a script may have seeded only some of them.
    """
    if transport.size == 1:
        return RngState()
    draws = (int(torch.randint(2**62, (), device="cpu")), int(np.random.randint(2**62)), random.getrandbits(62))
    advanced = RngState()
    torch_seed, numpy_seed, python_seed = (derive_seed(draw, SeedPurpose.RANK, transport.rank) for draw in draws)
    RngState.seed(numpy_seed)
    RngState.seed_torch(torch_seed, later_devices=True)
    random.seed(python_seed)
    return advanced


@asynccontextmanager
async def command_noise(transport: Transport, seed: int | None) -> AsyncIterator[None]:
    """The context in which a rank runs the model for --predict; all ranks enter it, after the model is built.

    The user's `seed` replaces any seed that the model file or a checkpoint has set.
    """
    if seed is not None:
        RngState.seed(derive_seed(seed, SeedPurpose.RANK), later_devices=True)
    seed_rank(transport)
    before = fingerprint_rng()
    yield
    has_drawn = any(await all_gather_object(transport, fingerprint_rng() != before))
    if has_drawn and seed is None and transport.rank == 0:
        LOG.info("--predict has drawn random numbers, and other jobs draw the same: give each job its own --seed")


class ScriptNoise:
    """A context around a prediction, which advances the script's generators only if the prediction draws from them.

    Each rank and each call gets other random numbers, as Monte Carlo dropout needs. In one process, the global
    generators advance as if the script had called the model itself. On several ranks, each global generator advances by
    one draw, so generators that were equal on all ranks stay equal.
    """

    def __enter__(self) -> ScriptNoise:
        self._final = RngState()
        return self

    def __exit__(self, *_: object) -> None:
        self._final.restore()

    @asynccontextmanager
    async def draw(self, transport: Transport) -> AsyncIterator[None]:
        """The context in which a rank runs the model; all ranks enter it."""
        advanced = seed_rank(transport)
        before = fingerprint_rng()
        yield
        if any(await all_gather_object(transport, fingerprint_rng() != before)):
            self._final = RngState() if transport.size == 1 else advanced
