"""Finds the plain attributes in which a model or its loss keeps what it has learnt; see `tensors/attributes.py`.

A model whose probe has changed no attribute costs no further pass. Otherwise, a few passes sort those that it changes:

- No later pass reads the tensor, as with an activation that is kept for a plot. Each rank keeps its own.
- Other samples leave the same values, so it is a cache. Each rank fills its own.
- Its shape follows the batch, as that of a recurrent layer's last state, or it is a number that goes on changing,
  such as a sum of the losses. It belongs to the samples that a worker has computed, and is followed only if one worker
  computes all of them.
- Any other tensor is state. A mean over the workers could be wrong for it, so the comparison of a batch with its parts
  requires that each part leaves the values that the batch leaves.

A small tensor that the probe has left as it was is watched, and counts as state once its values change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.data.loader import Batch
from nnlo.manager.data_probe import has_sample_rows, repeat_rows
from nnlo.model.inspect.attributes import ReadRecorder, list_attributes, list_holders, list_plain_tensors
from nnlo.model.inspect.kernel_asserts import eager_mode
from nnlo.model.inspect.state import LARGE, SavedState, has_escaped, read_version
from nnlo.model.step import eval_mode, in_mode
from nnlo.roles.model_metrics import is_metric
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.attributes import follow_attributes
from nnlo.tensors.named import are_identical, compute_checksum
from nnlo.tensors.structure import map_tensors

#: Runs the step and its loss on a batch; the flag selects the step of validation.
RunPass = Callable[[Batch, bool], None]
_NUMBERS = (bool, int, float)


class AttributeFacts(NamedTuple):
    """What training does to plain attributes, by their paths."""

    state: Collection[str] = ()  # those that rank 0 and checkpoints need
    of_worker: Collection[str] = ()  # those that they need only if one worker computes all samples
    changed: Collection[str] = ()  # all that hold tensors and have changed, also caches


class AttributeSnapshot:
    """The numbers and tensors in a model's plain attributes at one moment, to see later which have changed."""

    def __init__(self, module: nn.Module) -> None:
        self.numbers: dict[str, float] = {}
        self.tensors: dict[str, list[Tensor]] = {}
        self.lengths: dict[str, int] = {}
        for path, value in _list_followed(module):
            if type(value) in _NUMBERS:
                self.numbers[path] = value
            elif type(value) is list:
                self.lengths[path] = len(value)
            if tensors := [tensor for tensor in list_plain_tensors(value) if not has_escaped(tensor)]:
                self.tensors[path] = tensors
        self._signs = {path: list(map(_describe_writes, tensors)) for path, tensors in self.tensors.items()}

    def find_changed_tensors(self, before: AttributeSnapshot) -> set[str]:
        """The paths whose tensors are new, or have been written to."""
        return {path for path, signs in self._signs.items() if signs != before._signs.get(path)}

    def find_changed_numbers(self, before: AttributeSnapshot) -> set[str]:
        """The paths whose numbers are new, or have another value."""
        return {path for path, number in self.numbers.items() if repr(number) != repr(before.numbers.get(path))}

    def differs_from(self, before: AttributeSnapshot) -> bool:
        return bool(self.find_changed_tensors(before) or self.find_changed_numbers(before))


def _describe_writes(tensor: Tensor) -> tuple[int, int, int]:
    """A write through `.data` leaves the version as it is, so small tensors are read too."""
    return tensor.data_ptr(), read_version(tensor), compute_checksum(tensor) if tensor.numel() < LARGE else 0


def sort_attributes(state: SavedState, run_pass: RunPass, batch: Batch) -> AttributeFacts:
    """Find out which of the attributes that a training pass changes have to be followed. This leaves no trace."""
    module = state.module
    with isolated_rng(0), eager_mode(), state.undoing(), in_mode(module, training=True):
        start = AttributeSnapshot(module)
        run_pass(batch, False)
        first = AttributeSnapshot(module)
        changed = first.find_changed_tensors(start)
        values = _copy_values(first, changed)
        with ReadRecorder({path: first.tensors[path] for path in changed}) as in_training:
            run_pass(batch, False)
        second = AttributeSnapshot(module)
        # A list that grows in each pass is a log, such as one of losses.
        changed -= {path for path, length in second.lengths.items() if length > first.lengths.get(path, length)}
        read = in_training.read & changed
        later = _copy_values(second, changed)
        if unread := (changed - read) & second.tensors.keys():
            recorder = ReadRecorder({path: second.tensors[path] for path in unread})
            with suppress(Exception), recorder, eval_mode(module):  # the step may be meant only for training
                run_pass(batch, True)
            # Without gradients, a loss that is computed from a number looks like an update of that number.
            read |= recorder.read | (recorder.meters - AttributeSnapshot(module).find_changed_tensors(second))
        later = {path: tensors for path, tensors in later.items() if path in read}

    other = _try_batch(state, run_pass, _make_other_batch(batch, added_rows=0), read)
    kept = {path for found in (later, other) for path in found if not _are_equal(found[path], values[path])}
    larger = _try_batch(state, run_pass, _make_other_batch(batch, added_rows=1), kept)
    by_sample = {path for path in larger if _list_shapes(larger[path]) != _list_shapes(values[path])}
    learnt = kept - by_sample

    touched = second.find_changed_tensors(start) | first.find_changed_tensors(start)
    counts = second.find_changed_numbers(first)
    # A number that is set once may tell that the state is there. Beside a cache, it may be the length of that cache.
    flags = first.find_changed_numbers(start)
    flags -= _select_beside(flags, read - kept)
    # A count may also decide when a tensor that has been constant so far begins to change.
    numbers = _select_beside(counts | flags, learnt) | _select_beside(counts, start.tensors.keys() - touched)
    meters = (in_training.meters & changed) - read
    numbers |= _select_beside(meters, learnt)
    return AttributeFacts(learnt | numbers, by_sample | counts | meters | _select_beside(flags, by_sample), touched)


def follow_state(module: nn.Module, facts: AttributeFacts, is_one_worker: bool) -> None:
    """Before the training, have the model's attributes followed. `is_one_worker` if one computes all samples."""
    tensors = {path: one for path, one in _list_followed(module) if isinstance(one, Tensor) and list_plain_tensors(one)}
    small = {path for path, tensor in tensors.items() if tensor.numel() < LARGE and not has_escaped(tensor)}
    follow_attributes(module, facts.state, facts.of_worker if is_one_worker else (), small - set(facts.changed))


def _list_followed(module: nn.Module) -> Iterator[tuple[str, Any]]:
    """The attributes by path. Keras keeps its state in variables, and each rank has its own state of a metric."""
    for prefix, holder in () if adapter_of(module).is_keras else list_holders(module):
        if not is_metric(holder):
            yield from ((f"{prefix}.{name}".lstrip("."), value) for name, value in list_attributes(holder).items())


def _select_beside(paths: Iterable[str], others: Iterable[str]) -> set[str]:
    """Those of `paths` whose object also has one of the attributes `others`."""
    holders = {path.rpartition(".")[0] for path in others}
    return {path for path in paths if path.rpartition(".")[0] in holders}


def _try_batch(state: SavedState, run_pass: RunPass, batch: Batch, paths: Collection[str]) -> dict[str, list[Tensor]]:
    """The tensors that a first training pass on this batch leaves at `paths`; none if the step cannot take it."""
    if paths:
        with suppress(Exception), isolated_rng(0), eager_mode(), state.undoing(), in_mode(state.module, training=True):
            run_pass(batch, False)
            return _copy_values(AttributeSnapshot(state.module), paths)
    return {}


def _make_other_batch(batch: Batch, added_rows: int) -> Batch:
    """Valid samples that have other statistics: the first one repeated, with half its input."""
    if has_sample_rows(batch):
        batch = repeat_rows(batch, [0] * (batch.samples + added_rows))
    with torch.enable_grad():  # which keeps `requires_grad`
        x = map_tensors(batch.x, lambda tensor: tensor / 2 if tensor.is_floating_point() else tensor)
    return Batch(x, batch.y, batch.samples)


def _copy_values(snapshot: AttributeSnapshot, paths: Collection[str]) -> dict[str, list[Tensor]]:
    tensors = snapshot.tensors
    return {path: [one.detach().to("cpu", copy=True) for one in tensors[path]] for path in paths if path in tensors}


def _list_shapes(tensors: list[Tensor]) -> list[torch.Size]:
    return [tensor.shape for tensor in tensors]


def _are_equal(first: list[Tensor], second: list[Tensor]) -> bool:
    return len(first) == len(second) and all(map(are_identical, first, second))
