"""Stands in for the other workers while a trial computes the parts of a batch, one after the other.

The pass over the whole batch records what workers would exchange: the sums of BatchNorm, the gathered rows, and the
gradients of both. Each part then gets these recorded values as the answers to its own calls. If the program can be
divided, they are the answers that it would get in training, and the parts add up to the whole batch.

A `collate_fn` may sort its samples, as for a packed sequence. The parts' rows then come in another order than those of
the whole batch, so further rounds answer with what the parts themselves have given.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.model.global_batch.gathered_loss import LossRule
from nnlo.model.global_batch.step_group import read_part
from nnlo.tensors.gather.joining import Joined, Joining
from nnlo.tensors.gather.parts import ListMemory, Outline
from nnlo.tensors.structure import list_non_tensors
from nnlo.torch_compat import is_transformed


class UntestableError(Exception):
    """The program does something that a replay cannot answer, so the trial cannot tell."""


class ListsError(UntestableError):
    """A gather gets lists whose lengths follow the batch, of which a part has these `outlines`."""

    def __init__(self, outlines: list[Outline]) -> None:
        super().__init__("a gather gets lists of samples")
        self.outlines = outlines


class UnequalRowsError(Exception):
    """The tensors that the parts give a gather differ in more than their first axis.

    `has_rows` is False if a part has the whole first axis, which therefore is not that of the samples.
    """

    def __init__(self, has_rows: bool) -> None:
        super().__init__("the parts give a gather tensors that differ in more than their first axis")
        self.has_rows = has_rows


@dataclass
class GatheredTensor:
    """A tensor of the whole batch that is given to a gather, and what the parts have made of it so far."""

    rows: Tensor  # its values in the whole batch
    gradient: Tensor | None = None  # their gradient; None if they get none
    rows_of_parts: Tensor | None = None  # the values that the parts have given in its place
    gradient_of_parts: Tensor | None = None  # the mean of the parts' gradients for the gathered rows
    filled: int = 0  # the number of rows that the parts have given


@dataclass
class Recording:
    """What the workers would exchange in a step.

    Attributes:
        sums: The vectors of each BatchNorm layer by its number, which is negative for the backward pass.
        gathers: The tensors of each gather, and the number of its other values.
        has_inner_derivative: Whether the step itself has differentiated through a gather, which no replay can follow.
        outlines: The outlines of the last gather.
        items: The tensors that the outlines describe, also the scalars in lists.
        joining: How the last gather is packed, once `join_lists` has been called.
        calls: The number of gathers that the latest part has begun.
    """

    sums: defaultdict[int, list[Tensor]] = field(default_factory=lambda: defaultdict(list))
    gathers: list[tuple[list[GatheredTensor], int]] = field(default_factory=list)
    has_inner_derivative: bool = False
    outlines: list[Outline] = field(default_factory=list)
    items: list[GatheredTensor] = field(default_factory=list)
    joining: Joining | None = None
    calls: int = 0

    @property
    def tensors(self) -> list[GatheredTensor]:
        """The tensors of all gathers."""
        return [tensor for tensors, _ in self.gathers for tensor in tensors]

    def join_lists(self, joining: Joining) -> None:
        """Have the last gather join lists item by item, as the workers do whose outlines `joining` has."""
        rows = joining.pack(self.outlines, [item.rows for item in self.items])
        gradients = [torch.zeros_like(item.rows) if item.gradient is None else item.gradient for item in self.items]
        self.gathers[-1] = list(map(GatheredTensor, rows, joining.pack(self.outlines, gradients))), 0
        self.joining = joining

    def forget_parts(self) -> None:
        """Prepare for another round of parts."""
        for tensor in self.tensors:
            tensor.rows_of_parts = tensor.gradient_of_parts = None
            tensor.filled = 0

    def adopt_parts(self) -> Recording:
        """Return a recording whose gathers answer with what the parts have given in the last round."""

        def adopt(one: GatheredTensor) -> GatheredTensor:
            return GatheredTensor(one.rows if one.rows_of_parts is None else one.rows_of_parts, one.gradient_of_parts)

        return replace(self, gathers=[(list(map(adopt, tensors)), others) for tensors, others in self.gathers])


class WholeGroup:
    """The `StepGroup` and the gather of the pass over the whole batch.

    Attributes:
        seed: What the loss is multiplied by in the final backward pass; None before that pass.
    """

    is_in_step = True
    sums_on_device = False

    def __init__(self, recording: Recording, samples: int) -> None:
        self._recording = recording
        self._samples = samples
        self.seed: float | None = None

    def counts(self, x: Tensor) -> bool:
        return True

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        self._recording.sums[layer].append(vector.clone())
        return vector

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        self._recording.sums[-layer].append(vector / (self.seed or 1.0))
        return vector

    def gather(self, value: Any, padding: LossRule | None = None) -> Joined:
        """Return the tensors of `value` as they are, and note them."""
        part = read_part(value, [self._samples], ListMemory())
        own = part.pieces[0].tensors
        items = [GatheredTensor(tensor.detach().clone()) for tensor in own]
        self._recording.gathers.append(([item for item in items if item.rows.dim()], len(list_non_tensors(value))))
        self._recording.outlines, self._recording.items = part.outlines, items
        joined = [tensor.clone() if tensor.dim() else tensor for tensor in own]
        for tensor, item in zip(joined, items, strict=True):
            if tensor.grad_fn:
                tensor.register_hook(partial(self._note_gradient, item))  # type: ignore[no-untyped-call]
        return Joined(Joining(), [tensor for tensor in joined if tensor.dim()])

    def _note_gradient(self, tensor: GatheredTensor, gradient: Tensor | None) -> None:
        if self.seed is None:  # an exception within a backward pass can abort the process on some devices
            # A scalar may lie in a list of fields, and then is not gathered.
            self._recording.has_inner_derivative |= tensor.rows.dim() > 0
        elif gradient is not None:
            tensor.gradient = gradient.detach().to_dense() / self.seed


class PartGroup(WholeGroup):
    """The `StepGroup` and the gather of the pass over a part, which has this `share` of the samples."""

    def __init__(self, recording: Recording, samples: int, share: float) -> None:
        super().__init__(recording, samples)
        self._share = share
        self._calls: Counter[int] = Counter()
        self._gathers = iter(recording.gathers)
        recording.calls = 0

    @property
    def has_skipped_layers(self) -> bool:
        """Whether a BatchNorm layer of the whole batch has not been called. Training computes such a step whole."""
        return any(layer > 0 and sums and not self._calls[layer] for layer, sums in self._recording.sums.items())

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        return self._answer(layer, vector, 1.0)

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        return self._answer(-layer, vector, (self.seed or 1.0) / self._share)

    def _answer(self, call: int, vector: Tensor, factor: float) -> Tensor:
        recorded = self._recording.sums[call][self._calls[call] :]
        self._calls[call] += 1
        return recorded[0] * factor if recorded and recorded[0].shape == vector.shape else vector

    def gather(self, value: Any, padding: LossRule | None = None) -> Joined:
        """Return the tensors of the whole batch. With a `padding`, those of `value` may be shorter along any axis."""
        recording = self._recording
        recording.calls += 1
        part = read_part(value, [self._samples], ListMemory())
        joining = recording.joining if recording.calls == len(recording.gathers) else None
        own = joining.pack_own(part) if joining else part.pieces[0].rows
        tensors, others = next(self._gathers, ([], -1))
        if len(tensors) != len(own) or not (joining or others == len(list_non_tensors(value))):
            raise ListsError(part.outlines)
        return Joined(joining or Joining(), [self._join(*pair, padding) for pair in zip(tensors, own, strict=True)])

    def _join(self, tensor: GatheredTensor, own: Tensor, padding: LossRule | None) -> Tensor:
        whole = tensor.rows
        if tensor.filled + len(own) > len(whole):
            raise UntestableError("a gather gets a row for each worker")
        if own.dim() != whole.dim() or (padding is None and own.shape[1:] != whole.shape[1:]):
            raise UnequalRowsError(has_rows=len(own) < len(whole))
        ends = whole.shape if padding and padding.pads_at_start else own.shape
        others = [slice(end - size, end) for end, size in zip(ends[1:], own.shape[1:], strict=True)]
        place = (slice(tensor.filled, tensor.filled + len(own)), *others)
        tensor.filled += len(own)
        # torch.func allows no write to a tensor from an earlier call.
        tensor.rows_of_parts = (whole if tensor.rows_of_parts is None else tensor.rows_of_parts).clone()
        tensor.rows_of_parts[place] = own.detach()
        joined = whole.clone()
        if is_transformed(own):  # as in training, the other rows are constants for a forward-mode derivative
            joined[place] = own
            return joined
        exchange = partial(self._exchange_gradients, tensor, place)
        replayed: Tensor = _Replayed.apply(own, [joined], exchange)  # type: ignore[no-untyped-call]
        return replayed

    def _exchange_gradients(self, tensor: GatheredTensor, place: tuple[slice, ...], gradient: Tensor) -> Tensor | None:
        weight = self._share / (self.seed or 1.0)
        earlier = 0 if tensor.gradient_of_parts is None else tensor.gradient_of_parts
        tensor.gradient_of_parts = gradient.detach().to_dense() * weight + earlier
        return None if tensor.gradient is None else tensor.gradient[place] / weight


class _Replayed(torch.autograd.Function):
    """Makes the `joined` rows depend on a part's `own` rows, whose gradient is what `exchange` returns."""

    @staticmethod
    def forward(context: Any, own: Tensor, joined: list[Tensor], exchange: Any) -> Tensor:
        context.exchange = exchange
        context.joins_rows = True
        return joined[0]

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, None, None]:
        return context.exchange(gradients[0]), None, None
