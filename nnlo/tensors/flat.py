"""A torch module laid out in one arena: its parameters form one flat tensor, and so do its gradients.

An arena is the memory of one message: a 64-byte header, float64 sums (loss and metrics of the samples behind the
update), the integer buffers, the float buffers (BatchNorm statistics) and finally a vector (parameters, a gradient or
whatever an algorithm sends). All are views of one piece of memory, so a message needs no packing. In front of its
vector, an update may also have the effect of its batches on the statistics (`model/running_statistics.py`).

A custom loop's model may enlarge a buffer with `resize_`, which a view does not allow. So in a loop, each averaged
buffer has memory of its own, and is copied to and from the arena in each step. Only the statistics of normalisation
layers stay views. On a device, any buffer that would be misaligned as a view is copied in the same way.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, reduce
from itertools import zip_longest
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.dlpack import from_dlpack

from nnlo.errors import OptionsError
from nnlo.runtime.memory import release_freed_memory
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.named import (
    as_bytes,
    as_real,
    find_owner,
    is_plain_dense,
    list_recurrent_weights,
    named_tensors,
    parameter_dtype,
    saved_name,
    view_memory,
)
from nnlo.tensors.sharded import is_sharded
from nnlo.torch_compat import copy_all

HEADER_BYTES = 64
ALIGNMENT = 64
#: A device's fast kernels need parameters and buffers at multiples of so many bytes.
PARAMETER_ALIGNMENT = 16
#: An update's effect has so many numbers for each normalisation layer, plus one for each element of its statistics.
EFFECT_ROWS = 4
#: The types of devices on which a view can get a storage of its own, in the same memory.
_DLPACK_DEVICES = ("cpu", "cuda")

NamedShape: TypeAlias = tuple[str, Sequence[int]]


@dataclass(frozen=True)
class TensorSlot:
    """Where one tensor of the module lies: `vector[offset : offset + size]`, in elements."""

    name: str
    shape: tuple[int, ...]
    offset: int

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    def view(self, vector: Tensor) -> Tensor:
        return vector[self.offset : self.offset + self.size].view(self.shape)


@dataclass(frozen=True)
class Statistic:
    """Where a running statistic lies: in an arena's `buffers` if it has their type, and else in its `counters`.

    Attributes:
        offset: the start of the statistic within `buffers` or `counters`, in elements of `dtype`.
        is_spread: whether it is a variance or a deviation, and so never negative.
    """

    offset: int
    size: int
    dtype: torch.dtype
    is_spread: bool


@dataclass(frozen=True)
class NormSlots:
    """The running statistics of one layer, and the offset of its `num_batches_tracked` in the counters, if any."""

    statistics: tuple[Statistic, ...]
    count: int | None


@dataclass(frozen=True)
class StateChanges:
    """What training changes in a module apart from the optimizer's steps, by the names of the tensors.

    Attributes:
        changing: the buffers and frozen parameters that change.
        exact: the tensors in `changing` that cannot be averaged, since they hold inf or nan, or change their shape.
        mutated: the trainable parameters that the forward pass changes.
        sends_mutations: whether the new values of `mutated` travel beside the update. If not, the update implies them.
        spoiled: the names in `exact` that are there only because a forward pass has left inf or nan in them.
    """

    changing: frozenset[str]
    exact: frozenset[str] = frozenset()
    mutated: frozenset[str] = frozenset()
    sends_mutations: bool = False
    spoiled: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Layout:
    """Names, shapes and offsets of everything that a message carries; the same on every rank of a job.

    Attributes:
        dtype: the type of the vector and the float buffers: the widest real type of the trainable parameters.
        parameters: the trainable parameters; a complex one has a last axis for its real and imaginary parts.
        buffers: the float buffers and frozen parameters that change, which workers average; then `mutations`.
        counters: the integer buffers, and the bytes of all other state that changes but cannot be averaged.
        digest: a hash that differs between ranks that built different models; it leaves out the loss modules.
        mutated: the slots in `parameters` that the forward pass changes.
        mutations: for each slot in `mutated`, a slot in `buffers` with the new values and a mask of the changed
            elements; empty unless these changes are sent.
        main_dtype: the real type of most trainable weights.
        sharded: the number of trainable weights that torch has sharded, which no message carries.
        counter_shapes: the shapes of the tensors behind `counters`.
        earlier_digest: the digest that the same model had in the run that is resumed or repeated, if it differs.
        shapes_digest: like `digest`, but constants that checkpoints hold count by type and shape, not by their values.
        norms: the normalisation layers whose statistics follow the batches of all workers.
        keeps_addresses: whether this rank's tensors must stay in their memory, since a CUDA graph may read it.
    """

    dtype: torch.dtype
    parameters: tuple[TensorSlot, ...]
    buffers: tuple[TensorSlot, ...]
    counters: tuple[TensorSlot, ...]
    digest: str
    mutated: tuple[TensorSlot, ...] = ()
    mutations: tuple[TensorSlot, ...] = ()
    main_dtype: torch.dtype | None = None
    sharded: int = 0
    counter_shapes: tuple[torch.Size, ...] = ()
    earlier_digest: str | None = None
    shapes_digest: str = ""
    norms: tuple[NormSlots, ...] = ()
    keeps_addresses: bool = False

    @property
    def numel(self) -> int:
        """The number of trainable parameters."""
        return count_elements(self.parameters)

    @property
    def input_dtype(self) -> torch.dtype:
        """The type that floats in the data are converted to."""
        return self.main_dtype or self.dtype

    @property
    def effect_dtype(self) -> torch.dtype:
        """The type of an update's effect on the `norms`: the widest type of a statistic, and at least float32."""
        dtypes = (statistic.dtype for norm in self.norms for statistic in norm.statistics)
        return reduce(torch.promote_types, dtypes, torch.float32)

    @cached_property
    def effect_bytes(self) -> int:
        """The size in bytes of an update's effect on the `norms`."""
        size = sum(EFFECT_ROWS + sum(statistic.size for statistic in norm.statistics) for norm in self.norms)
        return size * self.effect_dtype.itemsize

    @cached_property
    def summand_bytes(self) -> int:
        """The bytes that a worker without a master exchanges for the `norms`: their statistics, and an effect."""
        size = sum(statistic.size for norm in self.norms for statistic in norm.statistics)
        return size * self.effect_dtype.itemsize + self.effect_bytes

    @cached_property
    def has_averaged_buffers(self) -> bool:
        """Whether there are float buffers apart from the statistics of the `norms`."""
        followed = sum(one.size for norm in self.norms for one in norm.statistics if one.dtype == self.dtype)
        return count_elements(self.buffers) > followed

    @cached_property
    def batch_counts(self) -> Tensor:
        """A mask of the elements of the counters in which normalisation layers count their batches."""
        mask = torch.zeros(count_elements(self.counters), dtype=torch.bool, device="cpu")
        for slot in self.counters:
            slot.view(mask).fill_(slot.name.endswith("num_batches_tracked"))
        return mask

    @classmethod
    def of(
        cls, module: nn.Module, changes: StateChanges | None = None, rename: Callable[[str], str] = saved_name
    ) -> Layout:
        """The layout of a module. Tied tensors appear once; sparse ones and those that never change are left out.

        Args:
            changes: what training changes in the module; by default all buffers, and no frozen parameter.
            rename: gives the name that a tensor has in the digest.

        Raises:
            OptionsError: if there is nothing to train, or if a tensor is uninitialised (lazy).
        """
        changes = changes or StateChanges(frozenset(name for name, _ in module.named_buffers()))
        trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
        _check_tensors(module, trained)
        dtype = reduce(torch.promote_types, (parameter.dtype.to_real() for parameter in trained.values()))
        sharded = {name: parameter for name, parameter in module.named_parameters() if is_sharded(parameter)}
        state = {name: tensor for name, tensor in named_tensors(module).items() if name not in trained}

        parameters = make_slots((name, as_real(one).shape) for name, one in trained.items() if name not in sharded)
        floats, others = _sort_changing_state(state, changes, dtype)
        mutated, mutations = _find_mutations(parameters, changes)
        buffers = make_slots([*floats, *mutations])
        counters = make_slots(others)
        digest, shapes_digest = _compute_digests(
            dtype, (parameters, buffers, counters), state, changes, sharded, rename
        )
        return cls(
            dtype=dtype,
            parameters=parameters,
            buffers=buffers,
            counters=counters,
            digest=digest,
            mutated=mutated,
            mutations=buffers[len(floats) :],
            main_dtype=parameter_dtype(module),
            sharded=sum(parameter.numel() for parameter in sharded.values() if parameter.requires_grad),
            counter_shapes=tuple(state[name].shape for name, _ in others),
            shapes_digest=shapes_digest,
        )

    def describe_loss_buffers(self) -> dict[str, list[Any]]:
        """The names and shapes of the slots of loss modules, for each of "buffers" and "counters" that has some."""
        described = {
            section: [[slot.name, list(slot.shape)] for slot in slots if is_of_loss(slot.name)]
            for section, slots in (("buffers", self.buffers), ("counters", self.counters))
        }
        return {section: slots for section, slots in described.items() if slots}

    def apply_mutations(self, vector: Tensor, buffers: Tensor) -> None:
        """Set the elements of `vector` that forward passes have changed to the mean of their new values.

        `buffers` is a weighted mean of the workers' float buffers.
        """
        for slot, mutation in zip(self.mutated, self.mutations, strict=False):
            values, share = mutation.view(buffers)
            slot.view(vector).copy_(torch.where(share > 0, values / share, slot.view(vector)))


def _check_tensors(module: nn.Module, trained: Mapping[str, Tensor]) -> None:
    """Raises OptionsError for a module that cannot be laid out in a flat vector."""
    if not trained:
        raise OptionsError("the model has no parameter to train (every one has requires_grad=False)")
    for name, tensor in named_tensors(module).items():
        if is_lazy(tensor):
            raise OptionsError(f"'{name}' of the model has no shape yet: run one batch through its lazy layer first")
    names: dict[int, str] = {}
    for name, tensor in trained.items():
        if tensor.layout is not torch.strided:
            raise OptionsError(f"parameter '{name}' of the model is sparse: train its values as a dense parameter")
        if tensor.numel() and not is_sharded(tensor) and (other := names.setdefault(tensor.data_ptr(), name)) != name:
            raise OptionsError(
                f"'{other}' and '{name}' of the model share memory: to tie them, assign the parameter, not its data"
            )


def _sort_changing_state(
    state: Mapping[str, Tensor], changes: StateChanges, dtype: torch.dtype
) -> tuple[list[NamedShape], list[NamedShape]]:
    """Sort the buffers and frozen parameters that change into the two sections of a message.

    Returns:
        The tensors of the type `dtype` that workers average, and all other tensors. These others are sent as int64:
        integers by their values, and any other type as raw bytes.
    """
    floats: list[NamedShape] = []
    others: list[NamedShape] = []
    for name, tensor in state.items():
        if name not in changes.changing or tensor.layout is not torch.strided:
            continue
        if tensor.dtype == dtype and name not in changes.exact:
            floats.append((name, tensor.shape))
        elif _is_integer(tensor):
            others.append((name, tensor.shape))
        elif tensor.numel():
            others.append((name, (math.ceil(tensor.nbytes / torch.int64.itemsize),)))
    return floats, others


def _find_mutations(
    parameters: tuple[TensorSlot, ...], changes: StateChanges
) -> tuple[tuple[TensorSlot, ...], list[NamedShape]]:
    """Return `Layout.mutated`, and the names and shapes for `Layout.mutations`."""
    mutated = tuple(slot for slot in parameters if slot.name in changes.mutated)
    if not changes.sends_mutations:
        return mutated, []
    return mutated, [(slot.name, (2, *slot.shape)) for slot in mutated]


def _is_integer(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex())


def make_slots(shapes: Iterable[NamedShape]) -> tuple[TensorSlot, ...]:
    """Slots for tensors of these names and shapes, one after another."""
    slots = []
    offset = 0
    for name, shape in shapes:
        slots.append(TensorSlot(name, tuple(shape), offset))
        offset += math.prod(shape)
    return tuple(slots)


def count_elements(slots: tuple[TensorSlot, ...]) -> int:
    """The length of the vector that holds these slots."""
    return slots[-1].offset + slots[-1].size if slots else 0


def _compute_digests(
    dtype: torch.dtype,
    slots: tuple[tuple[TensorSlot, ...], ...],
    state: Mapping[str, Tensor],
    changes: StateChanges,
    sharded: Mapping[str, Tensor],
    rename: Callable[[str], str],
) -> tuple[str, str]:
    """Return `Layout.digest` and `Layout.shapes_digest`. `state` has the module's buffers and frozen parameters."""
    constants = {
        name: tensor for name, tensor in state.items() if name not in changes.changing and not is_of_loss(name)
    }
    # Each rank has other values of a sharded parameter, so only its shape counts.
    shapes = {name: torch.tensor(parameter.shape, device="cpu") for name, parameter in sharded.items()}
    digest = _compute_digest(dtype, slots, constants | shapes, rename)
    for name, constant in constants.items():
        if is_plain_dense(constant):
            shapes[name] = torch.tensor([*str(constant.dtype).encode(), *constant.shape], device="cpu")
    return digest, _compute_digest(dtype, slots, constants | shapes, rename)


def _compute_digest(
    dtype: torch.dtype,
    slots: tuple[tuple[TensorSlot, ...], ...],
    constants: Mapping[str, Tensor],
    rename: Callable[[str], str],
) -> str:
    """A fingerprint of type, names, shapes and constant values: ranks whose digests differ built different models."""
    names = [[(rename(s.name), s.shape) for s in group if not is_of_loss(s.name)] for group in slots]
    state = hashlib.sha256(json.dumps([str(dtype), names]).encode())
    for name, tensor in constants.items():
        state.update(rename(name).encode())
        state.update(view_memory(as_bytes(tensor)))
    return state.hexdigest()[:16]


class Arena:
    """The sections of one message, as views of its memory: `header`, `sums`, `counters`, `buffers` and `vector`.

    `payload` is the vector as bytes, or the compressed data. `body` is all that follows the sums. The header and the
    sums are always views of `host_storage`. This is `storage` itself on the CPU, and separate memory on the host if
    `storage` is on a device.

    Args:
        sums: the number of float64 sums.
        storage: uint8, of as many bytes as `Arena.nbytes` says for the other arguments.
        encoded: the size of compressed data in bytes, which then take the place of `vector`; None without compression.
        is_update: whether the arena has the section `effect`, which is empty unless the layout has `norms`.
    """

    vector: Tensor

    def __init__(
        self, layout: Layout, sums: int, storage: Tensor, encoded: int | None = None, is_update: bool = False
    ) -> None:
        self.layout = layout
        self.storage = storage
        self.host_storage = storage if storage.is_cpu else storage.new_zeros(self.sums_end(sums), device="cpu")
        self.header = self.host_storage[:HEADER_BYTES]
        sections = list(_sections(layout, sums, encoded, is_update))
        self._effect_start, self._effect_bytes, _ = sections.pop(3)
        views = [
            memory[start : start + count * dtype.itemsize].view(dtype)
            for memory, (start, count, dtype) in zip((self.host_storage, *[storage] * 3), sections, strict=True)
        ]
        self.sums, self.counters, self.buffers, self.payload = views
        self._body_range = slice(sections[1][0], sections[-1][0] + self.payload.nbytes)
        self.has_buffers = bool(self.buffers.numel() or self.counters.numel())
        if encoded is None:
            self.vector = self.payload
            self.payload = self.vector.view(torch.uint8)

    @cached_property
    def effect(self) -> Tensor:
        """The effect of an update's batches on the running statistics."""
        # Without `data`, torch would count a write to it as a change of the gradient.
        memory = self.storage.data.narrow(0, self._effect_start, self._effect_bytes)
        return memory.view(self.layout.effect_dtype)

    @cached_property
    def body(self) -> Tensor:
        return self.storage[self._body_range]

    @cached_property
    def batch_counts(self) -> Tensor:
        """The mask of BatchNorm's batch counters among `counters`, on their device."""
        return self.layout.batch_counts.to(self.counters.device)

    @cached_property
    def memory(self) -> memoryview:
        """`host_storage` as a memoryview, for packing and unpacking headers."""
        return self.host_storage.numpy().data

    @cached_property
    def totals(self) -> memoryview[float]:
        """The sums as a memoryview, which is faster to read than a tensor."""
        return self.memory[HEADER_BYTES : HEADER_BYTES + self.sums.nbytes].cast("d")

    @staticmethod
    def nbytes(layout: Layout, sums: int, encoded: int | None = None, is_update: bool = False) -> int:
        """The size in bytes of an arena with these arguments."""
        start, count, dtype = list(_sections(layout, sums, encoded, is_update))[-1]
        return start + align_up(count * dtype.itemsize)

    @staticmethod
    def sums_end(sums: int) -> int:
        """Size in bytes of the header and the sums, which can be sent without the rest."""
        return HEADER_BYTES + align_up(sums * torch.float64.itemsize)

    def locate(self, element: int) -> int:
        """The position of an element of `vector` in `storage`, in bytes."""
        return self._body_range.stop - self.payload.nbytes + element * self.layout.dtype.itemsize

    def copy_buffers(self, other: Arena) -> None:
        """Copy the float and integer buffers of another arena."""
        self.buffers.copy_(other.buffers)
        self.counters.copy_(other.counters)

    def copy_body(self, other: Arena) -> None:
        """Copy everything but the header of another arena."""
        self.storage[HEADER_BYTES:].copy_(other.storage[HEADER_BYTES:])


def _sections(
    layout: Layout, sums: int, encoded: int | None, is_update: bool
) -> Iterator[tuple[int, int, torch.dtype]]:
    """Start in bytes, number of elements and type of each of the five sections after the header."""
    start = HEADER_BYTES
    last = (layout.numel, layout.dtype) if encoded is None else (encoded, torch.uint8)
    parts = (
        (sums, torch.float64),
        (count_elements(layout.counters), torch.int64),
        (count_elements(layout.buffers), layout.dtype),
        (layout.effect_bytes if is_update else 0, torch.uint8),
        last,
    )
    for count, dtype in parts:
        yield start, count, dtype
        start += align_up(count * dtype.itemsize)


def align_up(nbytes: int) -> int:
    """`nbytes` rounded up to a multiple of ALIGNMENT."""
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


class FlatModel:
    """Copies the parameters and float buffers of a module to two flat vectors, and turns them into views of these.

    Some tensors cannot be views, and have memory of their own: `cast_parameters` copies to such parameters, and
    `lend_buffers` to and from such buffers. The tensors with memory of their own are:

    - a parameter of another type than the vector;
    - on a device, a tensor that would be misaligned, or a parameter that would lose its memory format;
    - a parameter that the model moves elsewhere, as recurrent layers do;
    - a buffer of a loss module that a step keeps on another device;
    - all tensors, if the layout `keeps_addresses`.

    A buffer is neither read nor written while it has another shape than in the layout.

    Args:
        vector: memory for the parameters, shape (layout.numel,); may be part of an arena.
        buffers: memory for the float buffers; may be part of an arena.
        adopts: whether the module takes over the values in `vector`, and not the reverse. This is for a vector that
            other ranks use as well.

    Attributes:
        needs_tracking: whether forward passes must run within `track_parameters`.
    """

    def __init__(
        self, module: nn.Module, layout: Layout, vector: Tensor, buffers: Tensor, adopts: bool = False
    ) -> None:
        self.module = module
        self.layout = layout
        self.vector = vector
        self.buffers = buffers
        tensors = named_tensors(module)
        floats = layout.buffers[: len(layout.buffers) - len(layout.mutations)]
        views = [slot.view(buffers) for slot in floats]
        if buffers.device.type in _DLPACK_DEVICES:  # else `resize_` would enlarge a buffer into its neighbours
            views = list(map(_with_own_storage, views))
        self._float_buffers = [(*find_owner(module, slot.name), view) for slot, view in zip(floats, views, strict=True)]
        counters = zip(layout.counters, layout.counter_shapes, strict=False)
        self._integer_buffers = [(*find_owner(module, slot.name), slot, shape) for slot, shape in counters]
        self._apart: dict[int, tuple[nn.Module, str, Tensor, Tensor]] = {}  # own memory, and the part of `buffers`
        self._are_lent = False
        self._spares: list[tuple[nn.Module, str, Tensor, Tensor]] = []  # as in `_apart`, used only in passes
        self._mutated = [(tensors[slot.name], slot.view(vector)) for slot in layout.mutated]
        self._mutations = [slot.view(buffers) for slot in layout.mutations]
        self._cast: dict[Tensor, Tensor] = {}
        self._attached: dict[Tensor, Tensor] = {}
        self._recurrent = list_recurrent_weights(module)
        for slot in layout.parameters:
            parameter = tensors[slot.name]
            view = slot.view(vector) if adopts else slot.view(vector).copy_(as_real(parameter.data))
            if not layout.keeps_addresses and _can_be_view(parameter, view, parameter in self._recurrent):
                if view.is_cpu and view.storage_offset() * view.itemsize % PARAMETER_ALIGNMENT:
                    view = _with_own_storage(view)  # `view_as_complex` refuses an odd offset
                parameter.data = self._attached[parameter] = view
            else:
                self._cast[parameter] = view
        release_freed_memory(vector.nbytes)
        self.needs_tracking = bool(self._cast or self._mutated or self._recurrent) or not vector.is_cpu
        for index, (owner, name, view) in enumerate(self._float_buffers):
            if not _has_shape(buffer := getattr(owner, name), view.shape):
                continue
            view.copy_(buffer.data)
            if layout.keeps_addresses or buffer.device != view.device:
                self._set_apart(index, buffer.data.contiguous())
            elif view.is_cpu or _is_aligned(view):
                buffer.data = view
            else:
                self._set_apart(index, view.clone())
        for owner, name, _, _ in self._integer_buffers:
            buffer = getattr(owner, name)
            buffer.data = buffer.data.contiguous()  # what expand() returns cannot be written to

    def _set_apart(self, index: int, own: Tensor) -> None:
        """Make the float buffer number `index` use the memory `own`, which must already hold the buffer's values."""
        owner, name, view = self._float_buffers[index]
        self._float_buffers[index] = (owner, name, own)
        self._apart[index] = (owner, name, own, view)
        if _has_shape(buffer := getattr(owner, name), own.shape):
            buffer.data = own

    def separate_storages(self) -> None:
        """Give each parameter a storage of its own, in the same memory, so that it is saved as an ordinary tensor."""
        if self.vector.device.type not in _DLPACK_DEVICES:
            return
        for parameter, view in self._attached.items():
            parameter.data = self._attached[parameter] = _with_own_storage(view)

    def allow_resizing(self, lends: bool = False) -> None:
        """Give the float buffers memory of their own, which `resize_` can extend.

        The module may then run only within `lend_buffers`, which costs two copies in each step. The statistics of
        normalisation layers keep their shapes, and so stay views.

        Args:
            lends: Whether the module's buffers hold the valid values from now on, as they do within `lend_buffers`.
        """
        self._are_lent = lends
        for index, (owner, name, view) in enumerate(self._float_buffers):
            if not (index in self._apart or _is_norm_statistic(owner, name)):
                self._set_apart(index, view.clone())

    def allow_resizing_in_passes(self) -> None:
        """As `allow_resizing`, but only within `track_parameters`, and not for frozen parameters, which may be many."""
        for index, (owner, name, view) in enumerate(self._float_buffers):
            is_parameter = isinstance(getattr(owner, name), nn.Parameter)
            if not (index in self._apart or _is_norm_statistic(owner, name) or is_parameter):
                self._spares.append((owner, name, view.clone(), view))
                self.needs_tracking = True

    @contextmanager
    def _use_spare_memory(self) -> Iterator[None]:
        """A context in which `resize_` can extend the buffers. A buffer that keeps its shape becomes a view again."""
        moved = []
        for owner, name, spare, view in self._spares:
            buffer = getattr(owner, name)
            if _has_shape(buffer, view.shape) and buffer.data_ptr() == view.data_ptr():
                buffer.data = spare.copy_(view)
                moved.append((buffer, view))
        try:
            yield
        finally:
            for buffer, view in moved:
                if buffer.shape == view.shape:
                    buffer.data = view.copy_(buffer.data)

    @contextmanager
    def lend_buffers(self) -> Iterator[None]:
        """A context in which the module's float buffers hold the valid values. Outside it, the vector `buffers` does.

        The values are copied to the module on entry, and back on exit or by `gather`.
        """
        self.write_float_buffers()
        self._are_lent = True
        try:
            yield
        finally:
            if self._apart:
                self.gather_float_buffers()
            self._are_lent = False

    def write_float_buffers(self) -> None:
        """Copy `buffers` to the float buffers that have memory of their own."""
        places = self._apart.values()
        pairs = [(own, view) for owner, name, own, view in places if _has_shape(getattr(owner, name), own.shape)]
        _copy_pairs([(own.data, view) for own, view in pairs])  # unseen by autograd, as the change of a view is

    def read_buffers(self) -> Tensor:
        """Return `buffers`. Within `lend_buffers`, first update it from the buffers that have memory of their own."""
        if self._are_lent:
            places = (*self._apart.values(), *self._spares)
            pairs = [(view, getattr(owner, name)) for owner, name, _, view in places]
            _copy_pairs([(view.data, buffer.data) for view, buffer in pairs if _has_shape(buffer, view.shape)])
        return self.buffers

    def unshare(self) -> None:
        """Give new memory to the integer buffers and the parameters that are no views, as another role uses theirs."""
        if self.layout.keeps_addresses:  # the roles then take turns with one memory
            return
        for tensor in (*self._cast, *(getattr(owner, name) for owner, name, _, _ in self._integer_buffers)):
            tensor.data = tensor.data.clone()
        for owner in self.module.modules():
            if isinstance(owner, nn.RNNBase):
                owner.flatten_parameters()

    def gather(self, counters: Tensor) -> None:
        """Copy the integer buffers to `counters` (int64), and make sure that `buffers` holds the float buffers.

        Most modules update a buffer in place. If a module has assigned a new tensor instead, the tensor's values are
        copied to `buffers`.
        """
        for current, words in self._pair_counters(counters):
            if _is_integer(current):
                words.copy_(current)
            else:
                data = as_bytes(current) if current.is_cpu else as_real(current.detach()).reshape(-1).view(torch.uint8)
                words.view(torch.uint8)[: current.nbytes].copy_(data)
        self.gather_float_buffers()

    def gather_float_buffers(self) -> None:
        """Make sure that `buffers` holds the float buffers, even if the module has replaced a buffer's tensor."""
        for owner, name, view in self._float_buffers:
            current = getattr(owner, name)
            if _has_shape(current, view.shape) and current.data_ptr() != view.data_ptr():
                view.copy_(current.detach())
                if isinstance(current, nn.Parameter):
                    current.data = view
                else:
                    setattr(owner, name, view.detach())
        self.read_buffers()

    def list_counter_places(self, with_norms: bool) -> list[tuple[nn.Module, str]]:
        """Return the submodule and the name of each integer buffer.

        The batch counters of the layout's `norms` are included only `with_norms`.
        """
        counts = () if with_norms else {norm.count for norm in self.layout.norms}
        return [(owner, name) for owner, name, slot, _ in self._integer_buffers if slot.offset not in counts]

    def write_counters(self, counters: Tensor) -> None:
        """Set the module's integer buffers to `counters` (int64)."""
        for current, words in self._pair_counters(counters):
            if _is_integer(current):
                current.copy_(words)
            else:
                data = words.view(torch.uint8)[: current.nbytes].clone()  # aligned for any type
                current.detach().copy_(data.view(current.dtype).view(current.shape))

    def _pair_counters(self, counters: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each integer buffer that still has its shape of the layout, with its part of `counters`."""
        for owner, name, slot, shape in self._integer_buffers:
            if _has_shape(current := getattr(owner, name), shape):
                yield current, slot.view(counters)

    def load(self, vector: Tensor, buffers: Tensor, counters: Tensor) -> None:
        """Load another rank's weights and buffers."""
        self.gather(torch.empty_like(counters))  # validation may have replaced tensors
        self._attach_mutated()
        self.vector.copy_(vector)
        self.buffers.copy_(buffers)
        self.write_float_buffers()
        self.write_counters(counters)
        self.cast_parameters()

    def cast_parameters(self) -> None:
        """Copy the vector to the parameters that have memory of their own."""
        for parameter in self._attached.keys() & self._recurrent if self.vector.is_cpu else list(self._attached):
            if parameter.data_ptr() != self._attached[parameter].data_ptr():
                self._cast[parameter] = self._attached.pop(parameter)
        _copy_pairs([(as_real(parameter.data), view) for parameter, view in self._cast.items()])

    def store_parameters(self) -> None:
        """Copy to the vector each parameter that has memory of its own, or whose `data` a step has replaced."""
        _copy_pairs([(view, as_real(parameter.data)) for parameter, view in self._cast.items()])
        for parameter, view in self._attached.items():
            if parameter.data_ptr() != view.data_ptr():
                parameter.data = view.copy_(parameter.detach())

    def clear_mutations(self) -> None:
        """Forget what forward passes have changed in the trainable parameters. Call this when an update begins."""
        for mutation in self._mutations:
            mutation.zero_()

    @contextmanager
    def track_parameters(self) -> Iterator[None]:
        """The context for a forward and backward pass, which keeps the module's parameters and the vector in step.

        On entry, the parameters get the vector's values. On exit, the vector gets what the forward pass has changed in
        the parameters. If the layout has `mutations`, the changes go there instead, and reach the vector with the step.
        """
        self.cast_parameters()
        originals = [as_real(parameter.data).clone() for parameter, _ in self._mutated]
        try:
            with self.lend_buffers(), self._use_spare_memory():
                yield
        finally:  # a step may be given up, and computed again
            for (parameter, view), old, mutation in zip_longest(self._mutated, originals, self._mutations):
                new = as_real(parameter.data)
                changed = new != old
                if mutation is not None:
                    mutation[0].copy_(torch.where(changed, new, mutation[0]))
                    mutation[1].masked_fill_(changed, 1.0)
                is_in_vector = new.data_ptr() == view.data_ptr()
                if mutation is None and not is_in_vector:
                    view.copy_(torch.where(changed, new, view))
                elif mutation is not None and is_in_vector:
                    view.copy_(old)
            self._attach_mutated()

    def _attach_mutated(self) -> None:
        """Make parameters views of the vector again, after a forward pass has assigned to their `data`."""
        for parameter, _ in self._mutated:
            if parameter in self._attached:
                parameter.data = self._attached[parameter]


def _is_norm_statistic(owner: nn.Module, name: str) -> bool:
    return name in ("running_mean", "running_var") and hasattr(owner, "num_batches_tracked")


def _has_shape(buffer: Tensor | None, shape: torch.Size) -> bool:
    return buffer is not None and buffer.shape == shape


def _copy_pairs(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy the second tensor of each pair to the first. A GPU needs only one kernel for that."""
    if pairs:
        copy_all(*zip(*pairs, strict=True))


def _is_aligned(view: Tensor) -> bool:
    return view.data_ptr() % PARAMETER_ALIGNMENT == 0


def _can_be_view(parameter: Tensor, view: Tensor, is_recurrent: bool) -> bool:
    """Whether `view` can replace the memory of `parameter` without an error or a loss of speed.

    A CPU takes any address, except for pairs of float64, which may be read as complex numbers. A device needs an
    aligned address and the same strides, and cuDNN wants the weights of a recurrent layer in an order of its own.
    """
    if parameter.dtype != view.dtype:
        return False
    if view.is_cpu:
        return _is_aligned(view) or view.dtype is not torch.float64 or view.shape[-1:] != (2,)
    return _is_aligned(view) and parameter.stride() == view.stride() and not is_recurrent


def _with_own_storage(view: Tensor) -> Tensor:
    return from_dlpack(view).view(view.shape) if view.numel() else view.clone()


def is_all_finite(vector: Tensor) -> bool:
    """Whether no element is inf or nan. A finite sum proves it; otherwise all are checked, as sums may overflow."""
    if not (vector.is_floating_point() and vector.numel()):
        return True
    if vector.itemsize == 1:  # torch cannot add float8
        vector = vector.float()
    return math.isfinite(vector.sum().item()) or bool(torch.isfinite(vector).all())
