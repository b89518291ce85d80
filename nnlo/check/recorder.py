"""Follows a script's training through the hooks of `Observer`, and stops it after a few steps.

Each call of an optimizer's closure counts as a step. After a gradient is recorded, the optimizer gets a made-up
gradient that is the same in all runs. A weight of 0 whose gradient is 0 stays 0, as the row of an embedding's
`padding_idx` does in a real training.
"""

from __future__ import annotations

import math
import os
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial, reduce, wraps
from typing import Any, Concatenate, NoReturn, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.nn.modules import module as hooks

from nnlo.check.arrays import (
    Match,
    Summary,
    are_close,
    compare_all,
    digest_samples,
    list_summarised,
    read_values,
    sketch,
    summarise,
)
from nnlo.check.constants import digest_values, list_loop_variables
from nnlo.check.draws import (
    Draws,
    describe_line,
    digest_own_generators,
    find_own_generators,
    list_callers,
    watch_global_generators,
    watch_sample,
)
from nnlo.check.reading import OwnErrors, PartWatcher, SharedLog, enter_reader
from nnlo.check.record import (
    DrawsByLine,
    Event,
    GatherCall,
    LayerCall,
    LossCall,
    ObservedStep,
    Place,
    Randomness,
    Record,
    Rereading,
    Source,
    State,
)
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.reading import GetSamples, PartKeys
from nnlo.errors import NnloError, OptionsError, describe_with_location
from nnlo.manager.setup.held_generators import find_generators
from nnlo.model.inspect.walker import is_users
from nnlo.observer import Feature, Observer, ReadingWatcher
from nnlo.reporting.callback_options import CallbackArguments
from nnlo.runtime.rng import RngState
from nnlo.tensors.placement import copy_samples
from nnlo.torch_compat import BATCH_NORMS, COMPILED_MODULE
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import OutputArguments, option_names
from nnlo.training.config.monitoring import MonitoringArguments, TrackingArguments
from nnlo.training.replay import ReplayArguments

_SECTIONS = (CallbackArguments, CheckpointArguments, MonitoringArguments, OutputArguments, ReplayArguments)
#: The options that the check drops, since they read or write files, or change the arithmetic.
_DROPPED = {
    *(name for section in (*_SECTIONS, TrackingArguments) for name in option_names(section)),
    *("export", "cache_data", "copy_command", "amp", "compile", "batch_shares"),
}
#: The options on which the diagnosis depends.
_RECORDED = ("collate_whole", "compress", "fixed_micro_batches", "micro_batch")
#: Recording ends after this many times the wanted steps, even if an optimizer, as of a GAN's generator, lags behind.
_PATIENCE = 10
_MIXED_PRECISION = "mixed precision"

P = ParamSpec("P")
T = TypeVar("T")


def _own_code(hook: Callable[Concatenate[Recorder, P], T]) -> Callable[Concatenate[Recorder, P], T]:
    """Mark a hook of the recorder, so that an error in it is not taken for one of the script."""

    @wraps(hook)
    def run_hook(recorder: Recorder, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with recorder.own_errors.note():
            return hook(recorder, *args, **kwargs)

    return run_hook


class Recorder(Observer):
    """Records the batches, layer outputs, losses and gradients of this process's training, and then stops it.

    Args:
        steps: How many steps of each optimizer to record.
        disturbance: If not 0, selects a relative perturbation of the initial weights by 1e-15.
        rereads: Whether to call the dataset and `collate_fn` twice for each input; see `Rereader`.

    Attributes:
        record: What has been seen so far.
        expected: On a rank, the record of the single-process run, which has to be set before the script starts.
        has_ended: Is set once the record is complete. If `end` has completed it, that thread then blocks for ever.
        last_step: The time of the last step, or of the start.
    """

    def __init__(self, steps: int, ranks: int = 1, rank: int = 0, disturbance: int = 0, rereads: bool = False) -> None:
        self.record = Record()
        self.expected: Record | None = None
        self.has_ended = threading.Event()
        self.last_step = time.monotonic()
        self.own_errors = OwnErrors()
        self._wanted = steps
        self._ranks = ranks
        self._rank = rank
        self._disturbance = disturbance
        self._process = os.getpid()
        self._steps: Counter[int] = Counter()
        self._optimizers = 1
        self._names: WeakKeyDictionary[nn.Module, str] = WeakKeyDictionary()
        self._events: list[Event] = []
        self._has_changed_gradients = False
        self._cuts: dict[tuple[int, int], tuple[slice, int]] = {}
        self._draws = Draws(turn=rank)
        self._first_states: set[int] = set()  # of the script's own generators
        self._log: SharedLog[Randomness] = SharedLog()
        self._rereadings: SharedLog[Rereading] | None = SharedLog() if rereads else None
        self._reads = 0
        self._micro_batch = 1
        self._functions: dict[str, Any] = {}  # the step and the loss of `fit`

    def install(self) -> None:
        """Register this recorder with nnlo's observer hooks and torch's module hooks. Call it before the script."""
        Observer.current = self
        Draws.of_training = self._draws
        self._draws.begin(self._expect_draws())
        watch_global_generators()
        warnings.filterwarnings("ignore", ".*when there are global hooks on modules")
        hooks.register_module_parameter_registration_hook(lambda _, name, weight: _widen_in_place(weight))
        hooks.register_module_forward_pre_hook(lambda layer, inputs: self._see_layer(layer, inputs, is_input=True))
        hooks.register_module_forward_hook(lambda layer, _, output: self._see_layer(layer, output, is_input=False))

    # Options and models.

    def adapt_options(self, options: dict[str, Any]) -> dict[str, Any]:
        if options.get("amp"):
            self.record.taken_out.add(_MIXED_PRECISION)
        self._draws.leaves_all |= bool(options.get("fixed_micro_batches"))
        options = {name: value for name, value in options.items() if name not in _DROPPED}
        if self._ranks == 1:  # which exchanges nothing
            options.pop("collective_backend", None)
        if options.get("split_batches"):
            options |= {"stall_timeout": 0.0, **self._choose_shares()}
        return options

    def _choose_shares(self) -> dict[str, Any]:
        if self._draws.leaves_all:
            return {}
        shares = range(2 * self._ranks, self._ranks, -1)  # falling, so that the last workers get any padding
        return {"batch_shares": ",".join(map(str, shares))}

    @_own_code
    def adapt_ranks(self, splits_batches: bool) -> dict[str, Any]:
        if not splits_batches:
            fix = "give mode='split' or --mode split"
            self.end(f"trains without split batches, so more ranks take other steps: {fix}", is_wrong_use=True)
        # The steps do not depend on the number of workers, so the master trains too, and every rank has a record.
        return {"split_batches": True, "master_trains": True, **self._choose_shares()}

    @_own_code
    def begin_training(self, options: dict[str, Any]) -> dict[str, Any]:
        if options.pop("is_trial"):
            self.end("searches hyperparameters: check one training instead", is_wrong_use=True)
        self.record.options = {name for name in _RECORDED if options.get(name)}
        if options.get("sync_batchnorm") is not False:
            self.record.options.add("sync_batchnorm")
        self.record.fixed_size = options.get("micro_batch") if options.get("fixed_micro_batches") else None
        self._micro_batch = options.get("micro_batch") or 1
        find_own_generators()
        return self.adapt_options(options) | {"output": None, "stall_timeout": 0.0}

    def see_obstacles(self, feature: Feature, fixes: Sequence[str]) -> None:
        if fixes:
            known = self.record.obstacles.get(feature, [])
            self.record.obstacles[feature] = list(dict.fromkeys([*known, *fixes]))

    @_own_code
    def see_model(self, model: nn.Module) -> None:
        for tensor in (*model.parameters(), *model.buffers()):
            _widen_in_place(tensor)
        if self._disturbance and not any(layer in self._names for layer in model.modules()):
            _disturb(model, self._disturbance)
        for name, layer in getattr(model, COMPILED_MODULE, model).named_modules():
            self._names.setdefault(layer, name)  # a custom loop shows its models again, in one container
        find_own_generators()

    @_own_code
    def _see_layer(self, layer: nn.Module, arrays: Any, is_input: bool) -> None:
        if not (self._is_training() and (layer.training or torch.is_grad_enabled())):
            return
        if torch.is_autocast_enabled() or torch.is_autocast_enabled("cpu"):
            self.record.taken_out.add(_MIXED_PRECISION)
        kind = type(layer).__name__
        is_batch_norm = isinstance(layer, BATCH_NORMS) or kind == "BatchNormalization"
        is_wrapper = any(self._names.get(child) == "" for child in layer.children())  # as of torch.compile or DDP
        has_weights = is_batch_norm or next(layer.parameters(), None) is not None  # unlike a loss or a transform
        if is_wrapper or not (has_weights or layer in self._names):
            return
        name = self._names.get(layer, vars(layer).get("name"))
        label = f"'{name}' ({kind})" if name else kind
        is_time_first = vars(layer).get("batch_first") is False
        is_prepared = layer in self._names or not isinstance(layer, BATCH_NORMS)  # Keras' layers have no such names
        has_own_forward = is_batch_norm and is_users(type(layer).forward.__module__)
        place = Place(label, is_input, name == "", is_batch_norm, is_prepared, is_time_first, has_own_forward)
        call = LayerCall(place, summarise(arrays))
        self._events.append(call)
        for array, summary in zip(list_summarised(arrays), call.arrays, strict=True):
            if summary.is_scalar and not is_input and getattr(array, "grad_fn", None):
                array.register_hook(partial(_mark_used, summary))

    def _is_training(self) -> bool:
        """Return whether training has received its first batch, and this thread is not loading a batch."""
        return bool(self._draws.parts) and Draws.current() is self._draws

    # Gathers and losses.

    @_own_code
    def see_gather(self, value: Any, gathered: Any) -> None:
        if not self._is_training():
            return
        callers = [frame for frame in list_callers() if not frame.f_globals["__name__"].startswith("nnlo.")]
        call = GatherCall(describe_line(callers or list(list_callers())), summarise(value), summarise(gathered))
        self._events.append(call)
        for array, summary in zip(list_summarised(gathered), call.gathered, strict=True):
            if getattr(array, "grad_fn", None):
                array.register_hook(partial(_mark_used, summary))

    @_own_code
    def see_loss(self, loss: Any, samples: Any, is_summed: bool = False, is_of_fit: bool = False) -> None:
        if not (self._is_training() and isinstance(loss, torch.Tensor)):
            return
        for event in reversed(self._events):  # since the loss before, no backward pass can have reached a gather
            if isinstance(event, LossCall):
                break
            if isinstance(event, GatherCall):
                event.has_derivative = any(rows.is_used and not rows.is_scalar for rows in event.gathered)
        rows, _ = self._draws.parts[-1]
        weight = rows.stop - rows.start if samples is None or math.isnan(samples) else float(samples)
        self._events.append(LossCall(float(read_values(loss).sum()), weight, is_summed, is_of_fit))

    def see_functions(self, step: Any, loss: Any) -> None:
        self._functions = {"step": getattr(step, "function", step), "loss": loss}

    # Batches.

    @_own_code
    def watch_reading(self, keys: PartKeys) -> ReadingWatcher:
        if self._rereadings:
            return Rereader(keys, self._rereadings)
        self._reads += 1
        scope = f"batch {keys.seed}"
        expected = self.expected.reading.get(scope, Randomness()).draws if self.expected else None
        draws = Draws(expected, self._rank + self._reads)
        draws.leaves_all = self._draws.leaves_all
        return PartWatcher(keys, scope, draws, self._log, self.own_errors)

    def see_cut(self, number: tuple[int, int], rows: slice, samples: int) -> None:
        self._cuts[number] = (rows, samples)

    def see_numbered_batch(self, batch: Any, number: tuple[int, int]) -> None:
        self.see_batch(batch, *self._cuts[number])

    @_own_code
    def see_batch(self, batch: Any, rows: slice, samples: int) -> None:
        if torch.is_grad_enabled():  # not every worker gets each batch of a validation
            self.record.batches.append(summarise(batch, is_batch=True))
        if not self._draws.parts:
            self._first_states = digest_own_generators()
            model = next((layer for layer, name in self._names.items() if name == ""), None)
            self.record.constants = digest_values({"model": model} | (self._functions or list_loop_variables()))
        self.record.has_other_micro_batches |= rows.start % self._micro_batch != 0
        self._draws.parts.append((rows, samples))

    # Steps.

    def see_changed_gradients(self) -> None:
        self._has_changed_gradients = True

    @_own_code
    def see_step(
        self, weights: Sequence[Any], gradients: Sequence[Any], optimizer: int = 0, optimizers: int = 1
    ) -> None:
        if not self._draws.parts:  # a trial step of the set-up, before the first batch
            return
        steps = self.record.steps
        randomness = Randomness(self._draws.made, digest_own_generators() - self._first_states)
        batches = len(self.record.batches)
        steps.append(ObservedStep(sketch(weights), sketch(gradients), self._events, randomness, batches))
        steps[-1].has_changed_gradients = self._has_changed_gradients
        self._has_changed_gradients = False
        self.last_step = time.monotonic()
        self._steps[optimizer] += 1
        self._optimizers = optimizers
        has_enough = all(self._steps[number] >= self._wanted for number in range(optimizers))
        if has_enough or len(steps) >= _PATIENCE * self._wanted * optimizers:
            self.end()
        self._events = []
        self._draws.begin(self._expect_draws())
        if self.expected and len(steps) <= len(self.expected.steps):
            # After a difference, later steps get all random numbers of one process, to show whether they are the cause.
            self._draws.aligns_all |= not are_close(self.expected.steps[len(steps) - 1].gradient, steps[-1].gradient)
        _replace_gradients(weights, gradients, len(steps), noise=1e-10 * math.hypot(*steps[-1].gradient))

    def _expect_draws(self) -> DrawsByLine | None:
        """Return the single-process run's random draws for the step that begins now; None in that run itself."""
        if self.expected is None:
            return None
        return next((step.randomness.draws for step in self.expected.steps[len(self.record.steps) :]), {})

    # The end.

    def end_training(self) -> None:
        if self.record.steps:  # before the script saves its weights
            self.end()

    def see_error(self, error: BaseException) -> None:
        if os.getpid() == self._process:
            self.record.is_found_by_nnlo = isinstance(error, NnloError)
            is_refusal = isinstance(error, OptionsError)
            self.end(f"{'is refused' if is_refusal else 'fails'}: {describe_with_location(error)}", is_refusal)

    def end(self, failure: str | None = None, is_wrong_use: bool = False) -> NoReturn:
        """Finish the record, and block until the process exits, since an exception would run more of the script."""
        self.complete(failure, is_wrong_use)
        while True:
            time.sleep(1)

    def complete(self, failure: str | None = None, is_wrong_use: bool = False) -> None:
        """Finish the record, with the `failure` if any, and set `has_ended`. Later calls do nothing."""
        record = self.record
        if self.has_ended.is_set():
            return
        own_error = self.own_errors.find_first()
        record.failure = own_error or failure
        record.is_wrong_use = is_wrong_use
        record.is_own_error = own_error is not None
        record.reading = self._log.read()
        if self._rereadings:
            record.rereading = reduce(Rereading.merge, self._rereadings.read().values(), Rereading())
        record.unfinished = Randomness({line: list(draws) for line, draws in list(self._draws.made.items())})
        record.taken_out |= self._draws.disabled
        if "fixed_micro_batches" in record.options:
            record.omissions.append("a loss that needs a count or a gather (check without fixed_micro_batches too)")
        if len(self._steps) < self._optimizers:
            record.omissions.append("an optimizer that has taken no step")
        self.has_ended.set()


def _mark_used(summary: Summary, _: object) -> None:
    summary.is_used = True


@torch.no_grad()
def _disturb(model: nn.Module, number: int) -> None:
    """Perturb the weights by a relative 1e-15, in a pattern chosen by `number`, to test sensitivity to rounding.

    Equal weights stay equal, and zeros stay zeros.
    """
    for weight in model.parameters():
        if not nn.parameter.is_lazy(weight) and weight.is_floating_point():
            weight.mul_(1 + 1e-15 * torch.cos(1e4 * weight + number))


def _widen_in_place(tensor: torch.Tensor | None) -> None:
    """Convert a float tensor to float64 in place: one loaded from a file would get a gradient in its old dtype."""
    if tensor is not None and tensor.is_floating_point() and tensor.dtype is not torch.float64:
        tensor.data = tensor.data.double()


@torch.no_grad()
def _replace_gradients(weights: Sequence[Any], gradients: Sequence[Any], step: int, noise: float) -> None:
    """Overwrite the gradients with values that depend only on the weights and the step number.

    Adam would amplify the rounding errors of the true gradients. This way, all runs keep the same weights without
    exchanging them, unless their optimizers differ. A weight of 0 whose gradient is at most `noise` stays 0, since a
    model may count on that, as with the `padding_idx` of an embedding.
    """
    for weight, gradient in zip(weights, gradients, strict=True):
        if gradient is not None:
            values = 0.01 * torch.cos(100 * weight.real + step)
            values *= (weight != 0) | (gradient.to_dense().abs() > noise)
            gradient.copy_(values.to_sparse(gradient.sparse_dim()) if gradient.is_sparse else values)


def _try_copy(samples: Any) -> Any:
    """A `collate_fn` may change its samples, so it gets a copy if one can be made."""
    try:
        return copy_samples(samples)
    except Exception:
        return samples


class _Twice:
    """Repeats each call of the dataset or of `collate_fn` with the same global random numbers."""

    def __init__(self, name: str, owner: Any) -> None:
        self.state: State | None = None  # the first state that a call has changed
        self.draws = Draws()
        self._roots = {name: owner}

    @cached_property
    def _held(self) -> dict[str, Any]:
        """The owner's generators. They are looked up after the first call, which may create a generator."""
        return find_generators(self._roots)

    def call(self, function: Callable[[], Any]) -> Any:
        if self.state:
            return function()
        with Draws.use(self.draws):
            with RngState():
                first = digest_samples(function())
            counts = self._count_own_draws()
            with watch_sample(self._held) as advanced:
                result = function()
        # A generator that each call seeds ends as it was, and `Draws` does not count its draws again.
        lines = [f"of {line}" for line, count in self._count_own_draws().items() if count > counts.get(line, 0)]
        if advanced or lines:
            self.state = State([path for path in advanced if path] or lines, is_generator=True)
        elif not are_close(first, digest_samples(result)):
            before = digest_values(self._roots)
            function()
            changed = [path for path, digest in digest_values(self._roots).items() if digest != before.get(path)]
            self.state = State(changed, is_generator=False)
        return result

    def _count_own_draws(self) -> dict[str, int]:
        """By line, the draws from a `torch.Generator`, which need not be an attribute."""
        return {line: sum(draw.source is Source.GENERATOR for draw in draws) for line, draws in self.draws.made.items()}


class Rereader(ReadingWatcher):
    """Calls the dataset and `collate_fn` twice with the same input, to find out what else their results depend on.

    The second calls advance cursors and generators, so they happen in a separate run, whose gradients are not compared.
    The `Rereading` of the part with these `keys` goes to `log`.

    Both calls get the same global random numbers. A second call that advances a generator, or returns something else,
    shows a state, wherever the state is kept. A cache, or a generator that is seeded for each sample, does not count.
    Samples are compared by their arrays, numbers and texts. For a stream, the check compares only the batches.
    """

    def __init__(self, keys: PartKeys, log: SharedLog[Rereading]) -> None:
        self._scope = f"batch {keys.seed}"
        self._reading = keys.reading
        self._log = log

    @contextmanager
    def watch(self, dataset: Any, get_samples: GetSamples, collate: Collate) -> Iterator[tuple[GetSamples, Collate]]:
        reads = _Twice("dataset", dataset)
        collations = _Twice("collate_fn", collate)
        samples = []

        def get_twice(keys: Any) -> Any:
            result = reads.call(lambda: get_samples(keys))
            if type(result) is list and not self._reading.takes_batches:
                samples.extend(_try_copy(result))
            return result

        def collate_twice(given: Any) -> Any:
            return collations.call(lambda: collate(_try_copy(given)))

        with enter_reader():
            yield get_twice, collate_twice
            found = Rereading(reads.state, collations.state, self._reading.seeds_samples)
            if len(samples) > 1 and not (collations.state or collations.draws.made):
                found.pieces = self._compare_pieces(samples, collate)
        self._log.write(self._scope, found)

    def _compare_pieces(self, samples: list[Any], collate: Collate) -> set[Match]:
        """Return how the collated micro-batches of `samples`, or else their halves, match their whole batch."""
        cut = self._reading.cut(len(samples))
        if len(cut) == 1:
            cut = [slice(len(samples) // 2), slice(len(samples) // 2, None)]
        try:
            whole, *pieces = (collate(_try_copy(samples[rows])) for rows in (slice(None), *cut))
        except Exception:  # a collate_fn may count on the size of its batch
            return set()
        return set(compare_all(summarise(whole, is_batch=True), [summarise(piece, is_batch=True) for piece in pieces]))
