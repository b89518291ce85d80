"""Undoes what a micro-batch changes in a model before the next one runs, and averages those changes at the end."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.inspect.state import DECLARATION, WriteRecorder, list_declared, read_version
from nnlo.model.inspect.walker import SCALARS
from nnlo.tensors.named import as_bytes, find_owner, named_tensors, saved_name
from nnlo.torch_compat import COMPILED_MODULE


def list_buffer_names(model: nn.Module) -> set[str]:
    return {name for name, _ in model.named_buffers()}


class _Watched:
    """A buffer or a parameter during one batch.

    Attributes:
        place: The submodule that holds it, and its name there.
        memory: Where it lay at the start of the latest run of the step.
        is_moved: Whether that run has assigned other memory to it.
        before: Its values before the batch; None as long as they need no copy.
        mean: The mean of its values after the micro-batches so far; None until one has changed it.
    """

    def __init__(self, model: nn.Module, name: str) -> None:
        self.name = saved_name(name)
        self.place = find_owner(model, name)
        self._owner, self._leaf = self.place
        self.before: Tensor | None = None
        self.mean: Tensor | None = None
        self._attributes: dict[str, Any] = {}
        self.mark()

    @property
    def current(self) -> Any:
        return getattr(self._owner, self._leaf)

    @property
    def keeps_form(self) -> bool:
        """False for a cache that has grown, which stays as it is."""
        now = self.current
        old = self.memory
        return now is not None and (now.shape, now.dtype, now.device) == (old.shape, old.dtype, old.device)

    @property
    def is_written(self) -> bool:
        return read_version(self._tensor) != self._version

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

    def before_write(self) -> None:
        """Copy the values, and the layer's plain attributes, which may say whether a cache is filled."""
        if self.before is None:
            self.before = self.memory.clone()
            self._attributes = {name: value for name, value in vars(self._owner).items() if type(value) in SCALARS}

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
        return torch.equal(as_bytes(self.current), as_bytes(values))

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

    Args:
        list_models: Returns the models.
        names: Returns the tensors of a model that the step may change; None to find them by watching it.
        warn: Logs a warning; None for no warnings.
    """

    def __init__(
        self,
        list_models: Callable[[], Sequence[nn.Module]],
        names: Callable[[nn.Module], Collection[str]] | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        self._list_models = list_models
        self._names = names
        self._warn = warn
        self._known: set[tuple[nn.Module, str]] = set()  # the places that earlier batches have changed
        self._watched: list[_Watched] = []
        self._records = False
        self._checks = False
        self._samples = 0

    def begin(self, checks: bool) -> None:
        """Start a batch. With `checks`, the host may wait for a GPU to compare values."""
        models = self._list_models()
        self._checks = checks
        self._samples = 0
        self._watched = list({one.current: one for model in models for one in self._watch(model)}.values())
        uncopied = [one.current for one in self._watched if one.before is None]
        is_compiled = any(hasattr(model, COMPILED_MODULE) for model in models)  # it would be compiled once more
        self._records = not is_compiled and any(checks or not tensor.requires_grad for tensor in uncopied)

    def _watch(self, model: nn.Module) -> Iterator[_Watched]:
        """Buffers are copied at once, since kernels write to them unseen. Parameters may be too large for that."""
        copied = self._names(model) if self._names else list_declared(model) | list_buffer_names(model)
        for name, tensor in named_tensors(model).items():
            is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
            if is_plain and (name in copied or not self._names):
                watched = _Watched(model, name)
                if name in copied or watched.place in self._known:
                    watched.before_write()
                yield watched

    @contextmanager
    def running(self) -> Iterator[None]:
        """A context for one run of the step, which begins with the state from before the batch."""
        for watched in self._watched:
            if watched.mean is not None:
                watched.restore()
            watched.mark()
        try:
            with WriteRecorder(self._watched) if self._records else nullcontext():
                yield
        finally:
            self._watched = [watched for watched in self._watched if watched.keeps_form]
            for watched in self._watched:
                self._look_for_change(watched)

    def _look_for_change(self, watched: _Watched) -> None:
        watched.is_moved = watched.current.data_ptr() != watched.memory.data_ptr()
        if watched.is_moved:
            watched.before_write()
        elif watched.before is None and watched.is_written:  # too late for the old values, but not for later batches
            watched.before_write()
            self._known.add(watched.place)
            self._warn_once(
                f"micro_batch: the step has changed '{watched.name}' more than once in this batch, which nnlo "
                f"prevents from now on: list it in the model's attribute {DECLARATION}"
            )
        if watched.before is None or watched.mean is not None:
            return
        if self._may_compare(watched):
            is_changed = not watched.has_values(watched.before)
        else:
            is_changed = watched.is_moved or watched.is_written or watched.is_of_norm or watched.place in self._known
        if is_changed:
            watched.mean = watched.before
            self._known.add(watched.place)

    def _may_compare(self, watched: _Watched) -> bool:
        return self._checks or watched.memory.is_cpu

    def note(self, samples: int) -> None:
        """Count the state after the latest run for a micro-batch of this size."""
        self._samples += samples
        for watched in self._watched:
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
        self._watched = []

    def _warn_once(self, text: str) -> None:
        if self._warn:
            self._warn(text)
            self._warn = None
