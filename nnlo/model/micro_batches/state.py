"""Undoes what a micro-batch changes in a model before the next one runs, and averages those changes at the end."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.inspect.saved_tensors import LARGE, WriteRecorder, read_version
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.state import list_declared
from nnlo.model.inspect.step_state import DECLARATION
from nnlo.model.inspect.variables import Variable
from nnlo.model.inspect.walker import SCALARS
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import as_bytes, as_real, find_owner, named_tensors, saved_name, view_bytes
from nnlo.torch_compat import COMPILED_MODULE, non_persistent_buffers, own_parameters

#: Of a tensor that has no copy, so many elements along each axis are compared, to notice a write through `.data`.
_PROBED = 16
#: The bytes that copies on trial may take beyond those of the gradients.
_SPARE_BYTES = 8 << 20


def _can_record(model: nn.Module) -> bool:
    """Under a `WriteRecorder`, a model would be compiled once more, and attention in eval mode leave its fast path."""
    if hasattr(model, COMPILED_MODULE):
        return False
    return all(layer.training for layer in model.modules() if isinstance(layer, nn.MultiheadAttention))


def _have_same_bits(first: Tensor, second: Tensor) -> bool:
    """Compare on the tensors' device. Unlike in `torch.equal`, NaN equals itself."""
    both = [as_bytes(one) if one.is_quantized else view_bytes(as_real(one.detach())) for one in (first, second)]
    if all(len(data) % 8 == data.storage_offset() % 8 == 0 for data in both):  # then 8 bytes are compared at once
        both = [data.view(torch.int64) for data in both]
    return torch.equal(*both)


class _Watched:
    """A buffer or a parameter during one batch.

    Attributes:
        is_of_loss: Whether it belongs to a loss module, which may be called only after the run of the step.
        place: The submodule that holds it, and its name there.
        memory: Where it lay at the start of the latest run of the step.
        is_moved: Whether that run has assigned other memory to it.
        before: Its values before the batch; None as long as they need no copy.
        is_on_trial: Whether that copy is dropped if the batch's first complete run leaves the tensor as it is.
        is_late: Whether that copy was made only after a run had written to the tensor.
        mean: The mean of its values after the micro-batches so far; None until one has changed it.
    """

    def __init__(self, model: nn.Module, name: str) -> None:
        self.name = saved_name(name)
        self.is_of_loss = is_of_loss(name)
        self.place = find_owner(model, name)
        self._owner, self._leaf = self.place
        self.before: Tensor | None = None
        self.is_on_trial = False
        self.is_late = False
        self.mean: Tensor | None = None
        self._probe: tuple[Tensor, Tensor] | None = None  # a view of some elements, and a copy of them
        # The layer's plain attributes may say whether a cache is filled, and change before the tensor is copied.
        self._attributes = {key: value for key, value in vars(self._owner).items() if type(value) in SCALARS}
        self.mark()

    @property
    def current(self) -> Any:
        tensor = own_parameters(self._owner).get(self._leaf)  # several times as fast as a module's `__getattr__`
        return getattr(self._owner, self._leaf) if tensor is None else tensor

    @property
    def keeps_form(self) -> bool:
        """False for a cache that has grown, which stays as it is."""
        now = self.current
        old = self.memory
        return now is not None and (now.shape, now.dtype, now.device) == (old.shape, old.dtype, old.device)

    @property
    def is_written(self) -> bool:
        """Whether torch has counted a write, or the probed elements have changed."""
        if read_version(self._tensor) != self._version:
            return True
        return not (self._probe is None or torch.equal(*self._probe) or _have_same_bits(*self._probe))

    @property
    def is_touched(self) -> bool:
        """Whether the latest run has replaced it, moved it or written to it."""
        tensor = self._tensor
        return self.current is not tensor or tensor.data_ptr() != self.memory.data_ptr() or self.is_written

    @property
    def is_frozen_parameter(self) -> bool:
        return isinstance(self._tensor, nn.Parameter) and not self._tensor.requires_grad

    @property
    def is_persistent_buffer(self) -> bool:
        return not isinstance(self._tensor, nn.Parameter) and self._leaf not in non_persistent_buffers(self._owner)

    @property
    def is_of_norm(self) -> bool:
        """Whether it belongs to the running statistics of a norm layer of torch or Keras."""
        return hasattr(self._owner, "num_batches_tracked") or self.name.endswith(("moving_mean", "moving_variance"))

    def mark(self) -> None:
        """Remember the tensor as it is before a run of the step."""
        self._tensor = self.current
        self._version = read_version(self._tensor)
        self.memory: Tensor = self._tensor.detach()
        self.is_moved = False

    def keep_probe(self) -> None:
        """Copy a few elements, which is enough for `is_written` to see most writes that torch does not count."""
        if not self.memory.is_quantized:
            view = self.memory[tuple(slice(None, None, 1 + size // _PROBED) for size in self.memory.shape)]
            self._probe = (view, view.clone())

    def copy(self) -> None:
        if self.before is None:
            self.before = self.memory.clone()

    before_write = copy

    def restore(self) -> None:
        assert self.before is not None
        vars(self._owner).update(self._attributes)
        self.write(self.before)

    def write(self, values: Tensor) -> None:
        if self.is_moved:
            setattr(self._owner, self._leaf, self._tensor)
            self._tensor.data = self.memory
        self.current.data.copy_(values)  # unseen by autograd, as BatchNorm's own update is

    def has_values(self, values: Tensor) -> bool:
        return _have_same_bits(self.current, values)

    def add_to_mean(self, fraction: float) -> None:
        """Move `mean` towards the current values. Whole numbers, such as counters, are those of the last run."""
        assert self.mean is not None and self.before is not None
        now = self.current.detach()
        if fraction == 1 or not (now.is_floating_point() or now.is_complex()):
            self.mean = now.clone()
            return
        mean = torch.where(self.mean.isfinite(), self.mean.lerp(now, fraction), now)
        if self._tensor.requires_grad:  # each micro-batch may change other rows, as an embedding's `max_norm` does
            mean = torch.where(now == self.before, self.mean, torch.where(self.mean == self.before, now, mean))
        self.mean = mean


class ModelState:
    """Treats micro-batches as workers that take turns: each starts from the state before the batch.

    For a batch, call `begin`, run the step within `running`, call `note` after each micro-batch, and `apply` after the
    last backward pass. A tensor that no micro-batch changes is never written.

    To undo a change takes a copy from before it. So `begin` copies the tensors that are likely to change or cheap to
    copy, and a `WriteRecorder` copies others before they are written. A write that no recorder has seen is noticed
    afterwards, and undone from then on; a second change in that batch gets a warning.

    Args:
        names: Returns the tensors of a model that the step may change; None for all.
        warn: Logs a warning; None for no warnings.
        changing: Returns those of these tensors that the step is known to change.
        variables: Returns the step's variables that are to change once for a batch, such as a count of the steps.
    """

    def __init__(
        self,
        list_models: Callable[[], Sequence[nn.Module]],
        names: Callable[[nn.Module], Collection[str]] | None = None,
        warn: Callable[[str], None] | None = None,
        changing: Callable[[nn.Module], Collection[str]] = list_declared,
        variables: Callable[[], Sequence[Variable]] = tuple,
    ) -> None:
        self._list_models = list_models
        self._names = names
        self._warn = warn
        self._changing = changing
        self._variables = variables
        self._before: Snapshot | None = None  # of these variables
        self._after_loss: Snapshot | None = None
        self._known: set[tuple[nn.Module, str]] = set()  # the places that earlier batches have changed
        self._watched: list[_Watched] = []
        self._records = False
        self._checks = False
        self._samples = 0

    @property
    def has_missed_write(self) -> bool:
        """Whether a run of this batch has written to a tensor that had no copy."""
        return any(watched.is_late for watched in self._watched)

    def begin(self, checks: bool) -> None:
        """Start a batch. With `checks`, the host may wait for a GPU to compare values."""
        self._checks = checks
        self._samples = 0
        self._before = self._save_variables()
        self._after_loss = None
        models = self._list_models()
        self._watched = list({one.current: one for model in models for one in self._watch(model)}.values())
        uncopied = [watched for watched in self._watched if watched.before is None]
        # Recording slows each call of torch, which a constant table among the buffers is not worth in every batch.
        is_due = any(checks or watched.is_frozen_parameter for watched in uncopied)
        self._records = is_due and all(map(_can_record, models))
        if self._records:
            return
        self._copy_on_trial()
        for watched in uncopied:
            if watched.before is None and self._may_compare(watched) and self._is_suspect(watched):
                watched.keep_probe()

    def _save_variables(self) -> Snapshot | None:
        variables = self._variables()
        return Snapshot().add_variables(variables) if variables else None

    def _is_suspect(self, watched: _Watched) -> bool:
        """Trainable parameters are many, and a step seldom writes to them, so only checked batches read them."""
        return self._checks or not watched.current.requires_grad

    def _watch(self, model: nn.Module) -> Iterator[_Watched]:
        tensors = named_tensors(model)
        names = self._names(model) if self._names else tensors
        changing = self._changing(model)
        for name, tensor in tensors.items():
            is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
            if is_plain and name in names and not tensor.is_meta:
                watched = _Watched(model, name)
                is_likely = name in changing or watched.place in self._known or watched.is_persistent_buffer
                if is_likely or (self._is_suspect(watched) and watched.memory.numel() < LARGE):
                    watched.copy()
                yield watched

    def _copy_on_trial(self) -> None:
        """Copy large tensors, such as those of a momentum encoder, until a run of the step has ended.

        They get as much memory as the gradients will take after that run, so the peak hardly rises.
        Between the checked batches, only frozen parameters are copied: a teacher may be updated every few steps.
        """
        uncopied = [one for one in self._watched if one.before is None and (self._checks or one.is_frozen_parameter)]
        if not uncopied:
            return
        trained = [one for one in self._watched if one.current.requires_grad]
        room = sum(one.memory.nbytes for one in trained if getattr(one.place[0], "sparse", False) is not True)
        room += _SPARE_BYTES if self._checks else 0
        for watched in sorted(uncopied, key=lambda one: (one.current.requires_grad, one.memory.nbytes)):
            if watched.memory.nbytes <= room:
                room -= watched.memory.nbytes
                watched.copy()
                watched.is_on_trial = True

    @contextmanager
    def running(self) -> Iterator[None]:
        """A context for one run of the step, which begins with the state from before the batch."""
        if self._before:
            self._before.restore()
        for watched in self._watched:
            if watched.mean is not None:
                watched.restore()
            watched.mark()
        try:
            with WriteRecorder(self._watched) if self._records else nullcontext():
                yield
        finally:
            self._look_for_changes(self._watched)
        for watched in self._watched:
            if watched.is_on_trial and watched.place not in self._known:
                watched.before = None
            watched.is_on_trial = False

    def see_loss(self) -> None:
        """Count what a call of the loss has changed in the loss modules to the latest run of the step."""
        self._look_for_changes([watched for watched in self._watched if watched.is_of_loss])
        self._after_loss = self._save_variables()  # a later run of the step may not call the loss

    def _look_for_changes(self, candidates: Sequence[_Watched]) -> None:
        for watched in [one for one in candidates if one.before is not None or one.is_touched]:
            if not watched.keeps_form:
                self._watched.remove(watched)
                continue
            watched.is_moved = watched.current.data_ptr() != watched.memory.data_ptr()
            if watched.is_moved or watched.is_written:
                watched.is_late |= watched.before is None and not watched.is_moved
                watched.copy()
                self._known.add(watched.place)  # even if the values stay, as a momentum encoder's do at first
            if watched.before is None or watched.mean is not None:
                continue
            if self._may_compare(watched):
                is_changed = not watched.has_values(watched.before)
            else:
                is_changed = watched.is_of_norm or watched.place in self._known
            if is_changed:
                watched.mean = watched.before
                self._known.add(watched.place)
            if is_changed and watched.is_late:
                self._warn_once(
                    f"micro_batch: the step has changed '{watched.name}' more than once in this batch, which nnlo "
                    f"prevents from now on: list it in the model's attribute {DECLARATION}"
                )

    def _may_compare(self, watched: _Watched) -> bool:
        return self._checks or watched.memory.is_cpu

    def note(self, samples: int) -> None:
        """Count the state after the latest run for a micro-batch of this size."""
        self._samples += samples
        self._add_to_means([watched for watched in self._watched if not watched.is_of_loss], samples)

    def note_loss(self, samples: int) -> None:
        """After `note` and the micro-batch's loss, count the state of the loss modules too."""
        self._add_to_means([watched for watched in self._watched if watched.is_of_loss], samples)

    def _add_to_means(self, tensors: Sequence[_Watched], samples: int) -> None:
        for watched in tensors:
            if watched.mean is None or not samples:
                continue
            is_expected = self._samples == samples or watched.is_of_norm or watched.current.requires_grad
            if self._warn and not is_expected and self._may_compare(watched) and not watched.has_values(watched.mean):
                self._warn_once(
                    f"micro_batch: each micro-batch leaves other values in the model's buffer '{watched.name}', and "
                    "nnlo averages them: for the values of the whole batch, compute them from nnlo.gather() of their "
                    "inputs, draw them within nnlo.same_random(), or change the buffer outside the step"
                )
            watched.add_to_mean(samples / self._samples)

    def apply(self) -> None:
        """Give the models the mean of what `note` has seen, and end the batch."""
        for watched in self._watched:
            if watched.mean is not None:
                watched.write(watched.mean)
        if self._after_loss:
            self._after_loss.restore()
        self._before = self._after_loss = None
        self._watched = []

    def _warn_once(self, text: str) -> None:
        if self._warn:
            self._warn(text)
            self._warn = None
