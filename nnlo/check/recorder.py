"""Follows a script's training through the hooks of `Observer`, and stops it after a few steps."""

from __future__ import annotations

import json
import os
import tempfile
import threading
import time
import warnings
from collections import Counter
from collections.abc import Sequence
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.nn.modules import module as hooks

from nnlo.check import generators
from nnlo.check.draws import Draws, make_seed
from nnlo.check.reading import SeededKeys, adapt_loader
from nnlo.check.record import ObservedStep, Place, Record, RowSums, sketch, sum_rows
from nnlo.errors import OptionsError, describe_with_location
from nnlo.observer import Observer
from nnlo.reporting.callback_options import CallbackArguments
from nnlo.runtime.rng import RNG_LOCK
from nnlo.torch_compat import BATCH_NORMS, COMPILED_MODULE
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import OutputArguments, option_names
from nnlo.training.config.monitoring import MonitoringArguments
from nnlo.training.config.tracking import TrackingArguments
from nnlo.training.replay import ReplayArguments
from nnlo.training.seeds import seed_everything

_SECTIONS = (CallbackArguments, CheckpointArguments, MonitoringArguments, OutputArguments, ReplayArguments)
#: The options that read or write files, or change the arithmetic.
_DROPPED = {
    *(name for section in (*_SECTIONS, TrackingArguments) for name in option_names(section)),
    *("export", "cache_data", "copy_command", "amp", "compile", "batch_shares"),
}
#: An optimizer that steps seldom, as a GAN's generator may, is awaited for so many times the steps.
_PATIENCE = 10


class Recorder(Observer):
    """Records the run of this process.

    Args:
        steps: The steps of each optimizer to record.
        ranks: The number of ranks in this run.

    Attributes:
        record: What has been seen so far.
        has_ended: Is set once the record is complete. The thread that has completed it then waits for ever.
        last_step: The time of the last step, or of the start.
    """

    def __init__(self, steps: int, ranks: int) -> None:
        self.record = Record()
        self.has_ended = threading.Event()
        self.last_step = time.monotonic()
        self._wanted = steps
        self._ranks = ranks
        self._process = os.getpid()
        self._steps: Counter[int] = Counter()
        self._optimizers = 1
        self._names: WeakKeyDictionary[nn.Module, str] = WeakKeyDictionary()
        self._arrays: list[tuple[Place, list[RowSums]]] = []
        self._cuts: dict[tuple[int, int], tuple[slice, int]] = {}
        self._draws = Draws("step 0")
        self._first_states: set[int] = set()  # of the script's own generators
        self._seeded_state = 0
        self._notes = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115  # loader processes write to it too

    def install(self) -> None:
        """Have nnlo and torch call this recorder from now on."""
        Observer.current = self
        SeededKeys.on_collated = self._write_notes
        warnings.filterwarnings("ignore", ".*when there are global hooks on modules")
        hooks.register_module_parameter_registration_hook(lambda _, name, weight: _widen_in_place(weight))
        hooks.register_module_forward_pre_hook(lambda layer, inputs: self._see_layer(layer, inputs, is_input=True))
        hooks.register_module_forward_hook(lambda layer, _, output: self._see_layer(layer, output, is_input=False))

    # Options and models.

    def adapt_options(self, options: dict[str, Any]) -> dict[str, Any]:
        options = {name: value for name, value in options.items() if name not in _DROPPED}
        if options.get("split_batches"):
            shares = range(2 * self._ranks, self._ranks, -1)  # falling, so that the last workers get any padding
            options |= {"batch_shares": ",".join(map(str, shares)), "stall_timeout": 0.0}
        return options

    def begin_training(self, options: dict[str, Any]) -> dict[str, Any]:
        if options.pop("is_trial"):
            self.end("searches hyperparameters: check one training instead", is_wrong_use=True)
        if not options.get("split_batches"):
            fix = "give split_batches=True or --split-batches"
            self.end(f"trains without split batches, so more ranks take other steps: {fix}", is_wrong_use=True)
        self.record.is_lossy = bool(options.get("compress"))
        generators.find_own()
        return self.adapt_options(options) | {"output": None}

    def see_model(self, model: nn.Module) -> None:
        for tensor in (*model.parameters(), *model.buffers()):
            _widen_in_place(tensor)
        for name, layer in getattr(model, COMPILED_MODULE, model).named_modules():
            self._names.setdefault(layer, name)  # a loop's models come once more, joined
        generators.find_own()

    def _see_layer(self, layer: nn.Module, arrays: Any, is_input: bool) -> None:
        if Draws.current() is not self._draws or not (layer.training or torch.is_grad_enabled()):
            return
        kind = type(layer).__name__
        is_batch_norm = isinstance(layer, BATCH_NORMS) or kind == "BatchNormalization"
        is_wrapper = any(self._names.get(child) == "" for child in layer.children())  # as of torch.compile or DDP
        has_weights = is_batch_norm or next(layer.parameters(), None) is not None  # unlike a loss or a transform
        if is_wrapper or not (has_weights or layer in self._names):
            return
        name = self._names.get(layer, vars(layer).get("name"))
        place = Place(f"'{name}' ({kind})" if name else kind, is_input, name == "", is_batch_norm)
        self._arrays.append((place, sum_rows(arrays)))

    # Batches.

    def take_keys(self, keys: Any, rows: slice) -> SeededKeys:
        return SeededKeys(keys, rows)

    def adapt_loader(self, loader: Any) -> None:
        adapt_loader(loader)

    def see_cut(self, number: tuple[int, int], rows: slice, samples: int) -> None:
        self._cuts[number] = (rows, samples)

    def see_numbered_batch(self, batch: Any, number: tuple[int, int]) -> None:
        self.see_batch(batch, *self._cuts[number])

    def see_batch(self, batch: Any, rows: slice, samples: int) -> None:
        if torch.is_grad_enabled():  # not every worker gets each batch of a validation
            self.record.batches.append(sum_rows(batch))
        self._draws.parts.append((rows, samples))
        if Draws.of_training is None:
            self._first_states = generators.digest_own()
        if Draws.of_training is None or threading.current_thread() is threading.main_thread():
            self._seed(f"{self._draws.scope}, batch {len(self.record.batches)}")
        Draws.of_training = self._draws

    # The generators of NumPy and Python, which no mode reaches.

    def _seed(self, moment: str) -> None:
        with RNG_LOCK:
            seed_everything(make_seed(moment))
            self._seeded_state = generators.digest_global()

    def _write_notes(self, draws: Draws) -> None:
        self._notes.write(f"{json.dumps([draws.scope, list(draws.notes)])}\n".encode())

    # Steps.

    def see_step(
        self, weights: Sequence[Any], gradients: Sequence[Any], optimizer: int = 0, optimizers: int = 1
    ) -> None:
        if Draws.of_training is None:  # a trial before the training
            return
        steps = self.record.steps
        has_drawn = generators.digest_global() != self._seeded_state
        steps.append(ObservedStep(sketch(weights), sketch(gradients), self._arrays, has_drawn))
        states = sorted(generators.digest_own() - self._first_states)
        note = f"the script draws from a generator of NumPy or Python that it has made\t{states}"
        self._draws.notes.add(note)
        self._write_notes(self._draws)
        self.last_step = time.monotonic()
        self._steps[optimizer] += 1
        self._optimizers = optimizers
        if min(self._steps[number] for number in range(optimizers)) >= self._wanted:
            self.end()
        if len(steps) >= _PATIENCE * self._wanted * optimizers:
            self.end()
        self._arrays = []
        self._draws.begin(f"step {len(steps)}")
        self._seed(self._draws.scope)
        _replace_gradients(weights, gradients, len(steps))

    # The end.

    def end_training(self) -> None:
        if self.record.steps:  # before the script saves its weights
            self.end()

    def see_error(self, error: BaseException) -> None:
        if os.getpid() == self._process:
            is_refusal = isinstance(error, OptionsError)
            self.end(f"{'is refused' if is_refusal else 'fails'}: {describe_with_location(error)}", is_refusal)

    def end(self, failure: str | None = None, is_wrong_use: bool = False) -> NoReturn:
        """Complete the record, and wait for the end of the process. An exception would run more of the script."""
        self.complete(failure, is_wrong_use)
        while True:
            time.sleep(1)

    def complete(self, failure: str | None = None, is_wrong_use: bool = False) -> None:
        """Complete the record, unless it is complete."""
        record = self.record
        if self.has_ended.is_set():
            return
        record.failure = failure
        record.is_wrong_use = is_wrong_use
        file = self._notes.fileno()
        for line in os.pread(file, os.fstat(file).st_size, 0).split(b"\n")[:-1]:
            scope, notes = json.loads(line)
            record.notes.setdefault(scope, set(notes))
        if len(self._steps) < self._optimizers:
            record.omissions.append("an optimizer that has taken no step")
        if self._draws.constants:
            record.omissions.append(f"the effect of the noise in {min(self._draws.constants)}")
        self.has_ended.set()


def _widen_in_place(tensor: torch.Tensor | None) -> None:
    """A tensor that was loaded from a file keeps its type, and autograd would round its gradient to that."""
    if tensor is not None and tensor.is_floating_point() and tensor.dtype is not torch.float64:
        tensor.data = tensor.data.double()


@torch.no_grad()
def _replace_gradients(weights: Sequence[Any], gradients: Sequence[Any], step: int) -> None:
    """Give the optimizer a gradient that follows from the weights alone.

    Adam would amplify the rounding of the true one. This way, all runs keep the same weights without exchanging them,
    unless their optimizers differ.
    """
    for weight, gradient in zip(weights, gradients, strict=True):
        if gradient is not None:
            values = 0.01 * torch.cos(100 * weight.real + step)
            gradient.copy_(values.to_sparse() if gradient.is_sparse else values)
