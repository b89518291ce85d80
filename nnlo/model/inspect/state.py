"""Finds out what a forward pass changes in a model, and undoes it."""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from copy import copy
from operator import is_
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode
from torch.utils.data import Dataset

from nnlo.errors import OptionsError
from nnlo.model.inspect.attributes import list_attributes, list_holders, list_plain_tensors
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts, eager_mode
from nnlo.model.inspect.walker import is_holder, is_writer, list_members, refill, walk
from nnlo.tensors.flat import StateChanges, is_all_finite
from nnlo.tensors.named import as_bytes, list_recurrent_weights, named_buffers, named_owners, named_tensors
from nnlo.tensors.placement import device_of
from nnlo.torch_compat import COMPILED_MODULE, own_buffers, tensor_version

#: The attribute in which a module may list those of its tensors and submodules that change in training.
DECLARATION = "changing_state"

_WRITING_OPERATORS = ("__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__ior__", "__iand__")
_METADATA_METHODS = ("requires_grad_", "detach_", "share_memory_", "set_")
_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_COUNTER_TYPES = (torch.int32, torch.int64)
#: The number of elements from which a tensor is large, so that a copy of it needs a reason.
LARGE = 1 << 16
#: A sparing `SavedState` copies only so many bytes before it sees a write.
_SPARE_BYTES = 1 << 20


class SavedTensor:
    """The memory and the values of a tensor.

    The values of large frozen weights, and with `waits_for_write` any dense ones, are copied only before a write.
    """

    def __init__(self, tensor: Tensor, waits_for_write: bool = False) -> None:
        self.tensor = tensor
        self.memory = tensor.detach()
        self.version = read_version(tensor)
        self.is_written = False
        self.values = self.memory
        self._is_steady = isinstance(tensor, nn.Parameter) and bool(_address(tensor)) and tensor.numel() >= LARGE
        waits_for_write = waits_for_write and bool(_address(tensor))
        if not waits_for_write and (tensor.requires_grad or not self._is_steady):
            self.values = self.memory.clone()

    def before_write(self) -> None:
        self.is_written = True
        if self.values is self.memory:
            self.values = self.memory.clone()

    def is_changed(self, current: Tensor | None, may_move: bool = False) -> bool:
        """Whether `current`, which has the tensor's name now, is another one, was written to, or has other values.

        With `may_move`, other memory is no sign of a write.
        """
        is_same = (
            not self.is_written
            and current is self.tensor
            and (may_move or (read_version(current), _address(current)) == (self.version, _address(self.memory)))
            and self._has_saved_values(current)
        )
        self._is_steady &= is_same
        return not is_same

    def restore(self, is_thorough: bool = True) -> None:
        """Put the values back. Unless `is_thorough`, large weights are not compared without a sign of a change."""
        if self.tensor.layout is not torch.strided:
            if not self._has_saved_values(self.tensor):
                self.tensor.copy_(self.values)
        else:
            if _address(self.tensor) != _address(self.memory) or self.tensor.shape != self.memory.shape:
                self.tensor.data = self.memory
            may_differ = self.is_written or not self._is_steady or read_version(self.tensor) != self.version
            if (is_thorough or may_differ) and not self._has_saved_values(self.memory):
                self.memory.copy_(self.values)
        self.is_written = False
        self.version = read_version(self.tensor)

    def _has_saved_values(self, tensor: Tensor) -> bool:
        if self.values is self.memory:
            return True
        return tensor.shape == self.values.shape and torch.equal(as_bytes(tensor), as_bytes(self.values))


def read_version(tensor: Tensor) -> int:
    """The count of in-place operations on a tensor, without those through `.data`."""
    return 0 if tensor.is_inference() else tensor_version(tensor)


def _address(tensor: Tensor) -> int:
    return tensor.data_ptr() if tensor.layout is torch.strided else 0


class SavedState:
    """One copy of a module's parameters and buffers, to which any number of trial passes return.

    Use it as a context, at whose end all values are exactly as they were, and run each pass within `undoing`. The first
    of these makes the copy. What a lazy module initialises stays: its attributes, its tensors, and the parameters of
    its submodules.

    Beyond the first MiB, a state that `is_sparing` copies a tensor only once `undoing` or `watching` sees a write to
    it. Other writes to such a tensor stay.
    """

    def __init__(self, module: nn.Module, is_sparing: bool = False) -> None:
        self.module = module
        if any(isinstance(owner, getattr(torch.jit, "ScriptModule", ())) for owner in module.modules()):
            is_sparing = False  # no write within TorchScript can be seen
        self._room = _SPARE_BYTES if is_sparing else math.inf
        self.tensors: dict[str, SavedTensor] = {}
        self._undoing_more: Callable[[], AbstractContextManager[object]] = nullcontext

    def __enter__(self) -> SavedState:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()
        self.tensors.clear()

    def restore(self) -> None:
        """Give all parameters and buffers their saved values."""
        for tensor in self.tensors.values():
            tensor.restore()

    def save(self) -> None:
        """Copy the parameters and buffers that have no copy yet, but for those that lazy modules still have to fill."""
        lazy = [owner for _, owner in named_owners(self.module) if has_lazy_tensors(owner, recurse=False)]
        unfilled = {id(tensor) for owner in lazy for tensor in (*owner.parameters(), *owner.buffers(recurse=False))}
        tensors = named_tensors(self.module).items()
        # Buffers get the room first, since kernels such as BatchNorm's write to them unseen.
        for name, tensor in sorted(tensors, key=lambda item: isinstance(item[1], nn.Parameter)):
            if name in self.tensors or id(tensor) in unfilled:
                continue
            nbytes = tensor.numel() * tensor.itemsize
            fits = nbytes <= self._room
            if fits:
                self._room -= nbytes
            self.tensors[name] = SavedTensor(tensor, waits_for_write=not fits)

    @contextmanager
    def watching(self, *modes: TorchFunctionMode) -> Iterator[None]:
        """A context for a real pass, which copies the tensors that it is about to write to; `modes` watch it too."""
        self.save()
        if uncopied := [saved for saved in self.tensors.values() if saved.values is saved.memory]:
            modes = (*modes, WriteRecorder(uncopied))
        if not modes:
            yield
            return

        def enter(*_: object) -> None:
            for mode in modes:
                entered.enter_context(mode)

        with eager_mode(), ExitStack() as hooks, ExitStack() as entered:
            for owner in self.module.modules():
                # Under any mode, it would leave its fast path, and then have other outputs at padded positions.
                if isinstance(owner, nn.TransformerEncoder):
                    hooks.enter_context(owner.register_forward_pre_hook(lambda *_: entered.close()))
                    hooks.enter_context(owner.register_forward_hook(enter))
            enter()
            yield

    @contextmanager
    def also(self, undoing: Callable[[], AbstractContextManager[object]]) -> Iterator[None]:
        """A context in which each pass also runs within `undoing()`, which is for values beside the model."""
        before, self._undoing_more = self._undoing_more, undoing
        try:
            yield
        finally:
            self._undoing_more = before

    @contextmanager
    def undoing(self, records_writes: bool = False) -> Iterator[None]:
        """Afterwards, the parameters, gradients, buffers, modes and plain attributes of all submodules are as before.

        The pass may fail: on a GPU too, an index out of range only raises an exception.

        A write to large weights through `.data` may last until the end of the outer context, since finding it takes as
        long as a copy. With `records_writes`, `tensors` know of such writes, even of those that change no value.
        """
        module = self.module
        self.save()
        gradients = [(parameter, parameter.grad) for parameter in module.parameters()]
        watched = [saved for saved in self.tensors.values() if records_writes or saved.values is saved.memory]
        try:
            recording = WriteRecorder(watched, list_recurrent_weights(module)) if watched else nullcontext()
            with keep_attributes(module), catch_kernel_asserts(device_of(module)), recording, self._undoing_more():
                yield
        finally:
            for saved in self.tensors.values():
                saved.restore(is_thorough=False)
            for parameter, gradient in gradients:
                parameter.grad = gradient


@contextmanager
def keep_attributes(module: nn.Module, tensors: Iterable[Tensor] = (), is_deep: bool = False) -> Iterator[None]:
    """Afterwards, the modes and plain attributes of all submodules are as before, and so are `tensors`.

    That includes the loss modules, and the user's objects that hold tensors. With `is_deep`, it includes all objects of
    the user's within these attributes.
    """
    holders = [holder for _, holder in list_holders(module)]
    helpers = [holder for holder in holders if not isinstance(holder, nn.Module)]
    owners = [one for one in holders if isinstance(one, nn.Module) and not has_lazy_tensors(one, recurse=False)]
    classes = [type(owner) for owner in owners]
    values = [value for holder in (*owners, *helpers) for value in list_members(holder).values()]
    held = [value for holder in (*owners, *helpers) for value in list_attributes(holder).values()]
    values += [one for value in held for one in list_plain_tensors(value) if one is not value and one.numel() < LARGE]
    if is_deep:
        values = list(_iter_nested(owners))
    containers = [
        *map(vars, (*owners, *helpers)),
        *(value for value in values if type(value) in (list, set, deque, dict, OrderedDict)),
    ]
    unregistered = [value for value in values if type(value) is Tensor and not value.requires_grad]
    saved_tensors = [SavedTensor(tensor) for tensor in (*unregistered, *tensors) if not has_escaped(tensor)]
    # TorchScript keeps its buffers outside of Python, where `keep_contents` does not see one being replaced.
    tables = [table for table in map(own_buffers, owners) if not isinstance(table, dict)]
    scripted = [(table, name, buffer) for table in tables for name, buffer in table.items()]
    try:
        with keep_contents(containers):
            yield
    finally:
        for table, name, buffer in scripted:
            table[name] = buffer
        for owner, original in zip(owners, classes, strict=True):
            if type(owner) is not original:  # a lazy layer with loaded weights changes its class at the first batch
                owner.__class__ = original
        for saved in saved_tensors:
            saved.restore(is_thorough=False)


@contextmanager
def keep_contents(containers: Sequence[Any]) -> Iterator[None]:
    """Afterwards, these containers hold the same objects as before."""
    contents = [copy(container) for container in containers]
    try:
        yield
    finally:
        for container, content in zip(containers, contents, strict=True):
            is_same = len(container) == len(content) and all(map(is_, container, content))
            if is_same and isinstance(container, dict):
                is_same = all(map(is_, container.values(), content.values()))
            if not is_same:  # a loader's thread may be reading shared settings
                refill(container, content)


def _iter_nested(owners: Sequence[nn.Module]) -> Iterator[object]:
    """The values within the modules' attributes, an object as its `vars`. Datasets and loggers are not entered."""
    for owner in owners:
        attributes = list_members(owner)
        yield from attributes.values()
        plain = {name: value for name, value in attributes.items() if name not in _MODULE_ATTRIBUTES}
        for member in walk(plain, lambda _, value: list_members(value) if _belongs_to_model(value) else {}):
            value = member.value
            if is_holder(value) and _belongs_to_model(value):
                yield getattr(value, "__dict__", None)
            elif member.owner is not None and not (isinstance(value, Tensor) and value.numel() >= LARGE):
                yield value


def _belongs_to_model(value: object) -> bool:
    return not (isinstance(value, (nn.Module, Dataset)) or is_writer(value))


def has_escaped(tensor: Tensor) -> bool:
    """Whether the tensor was stored within `torch.vmap`, after which torch refuses any operation on it."""
    try:
        tensor.detach()
    except RuntimeError:
        return True
    return False


@contextmanager
def preserve_state(module: nn.Module, is_sparing: bool = False) -> Iterator[SavedState]:
    """Afterwards, the module is as it was; see `SavedState`."""
    with SavedState(module, is_sparing) as state, state.undoing():
        yield state


def has_lazy_tensors(module: nn.Module, recurse: bool = True) -> bool:
    """Whether a parameter or a buffer gets its shape only from the first batch."""
    return any(map(is_lazy, [*module.parameters(recurse), *module.buffers(recurse)]))


def initialize_lazy_modules(module: nn.Module, probe: Callable[[], object]) -> None:
    """Give lazy modules their shapes by running `probe`, a forward pass: in eval mode, and if need be in training."""
    modes = [(owner, owner.training) for owner in module.modules()]
    for training in (False, True):
        if has_lazy_tensors(module):
            with preserve_state(module):
                module.train(training)
                probe()
    for owner, training in modes:
        owner.training = training


class Guarded(Protocol):
    """A tensor that is to be copied before it is written."""

    memory: Tensor

    def before_write(self) -> None: ...


class WriteRecorder(TorchFunctionMode):
    """Tells saved tensors of the in-place operations that are about to write to them, even through `.data`.

    For the tensors in `assignable`, an assignment to `.data` counts as a write too.
    """

    def __init__(self, saved: Sequence[Guarded], assignable: Container[Tensor] = frozenset()) -> None:
        super().__init__()
        self._assignable = assignable
        self._by_storage: dict[int, list[Guarded]] = {}
        for tensor in saved:
            if _address(tensor.memory):
                self._by_storage.setdefault(tensor.memory.untyped_storage().data_ptr(), []).append(tensor)

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not torch.compiler.is_compiling():
            name = getattr(func, "__name__", "")
            is_in_place = name.endswith("_") and not name.endswith("__") and name not in _METADATA_METHODS
            if is_in_place or name in _WRITING_OPERATORS or kwargs.get("inplace"):
                self._record(args[0] if args else kwargs.get("tensor"))  # `nn.init` passes it by name
            elif name == "__set__" and func == Tensor.data.__set__ and args[0] in self._assignable:  # type: ignore[attr-defined]
                self._record(args[0])
            else:
                self._record(kwargs.get("out"))
            if name in ("embedding", "embedding_bag") and kwargs.get("max_norm") is not None:
                self._record(args[1])
        return func(*args, **kwargs)

    def _record(self, target: Any) -> None:
        tensors: Sequence[Any] = target if isinstance(target, (list, tuple)) else [target]
        for tensor in tensors:
            if isinstance(tensor, Tensor) and type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided:
                with suppress(RuntimeError):  # the tensors within torch.func's transforms have no memory
                    self.before_write(tensor)

    def before_write(self, tensor: Tensor) -> None:
        """Called with each dense tensor that is about to be written to."""
        for saved in self._by_storage.get(tensor.untyped_storage().data_ptr(), ()):
            if 0 <= tensor.data_ptr() - saved.memory.data_ptr() < saved.memory.nbytes:
                saved.before_write()


def find_state_changes(state: SavedState, probe: Callable[[], object]) -> StateChanges:
    """What training will change in the module, judging by forward passes, which leave no trace.

    There is a second pass only if the module has more state than its trainable parameters.

    Args:
        probe: runs one forward pass. If it fails, as BatchNorm does for one sample, all buffers count as changing.

    Raises:
        OptionsError: if the forward pass creates a trainable parameter, or a declared name does not exist.
    """
    module = state.module
    saved = state.tensors
    changed = list_declared(module)
    with state.undoing(records_writes=True), torch.random.fork_rng(devices=[]):
        if not module.training:
            module.train()
        parameters = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
        trained = set(parameters)
        counts = [_read_counts(module)]
        for _ in range(2):
            try:
                probe()
            except Exception:  # training reports it, if it is not due to the small batch
                changed.update(named_buffers(module))
            counts.append(_read_counts(module))
            if saved.keys() == trained and counts[0] == counts[1]:
                break
        current = named_tensors(module)
        recurrent = list_recurrent_weights(module)  # `flatten_parameters()` moves them, and keeps their values
        changed |= {name for name, old in saved.items() if old.is_changed(current.get(name), old.tensor in recurrent)}
        changed |= _list_suspects(module, *counts[-2:]) - trained
        untrained = (changed & saved.keys()) - trained
        kept = [name for name in untrained & current.keys() if current[name].shape == saved[name].values.shape]
        dense = [name for name in kept if current[name].layout is torch.strided]
        averaged = {name for name in dense if is_all_finite(saved[name].values)}
        spoiled = frozenset(name for name in averaged if not is_all_finite(current[name]))
        for name, parameter in module.named_parameters():
            if parameter.requires_grad and parameter is not parameters.get(name):
                raise OptionsError(
                    f"the model's forward() creates parameter '{name}', which would then not be trained: create it in"
                    " __init__, and change only its data"
                )
    exact = frozenset(untrained - averaged) | spoiled
    return StateChanges(frozenset(changed - trained), exact, frozenset(changed & trained), spoiled=spoiled)


def _read_counts(module: nn.Module) -> dict[nn.Module, list[float]]:
    """The plain numbers and the integer scalars of each submodule, in which it may count its forward passes."""
    return {
        owner: [
            *(value for value in vars(owner).values() if type(value) is int),
            *(b.item() for b in owner.buffers(recurse=False) if b.numel() == 1 and b.dtype in _COUNTER_TYPES),
        ]
        for _, owner in named_owners(module)
    }


def _list_suspects(
    module: nn.Module, first: Mapping[nn.Module, list[float]], second: Mapping[nn.Module, list[float]]
) -> set[str]:
    """The tensors that may change later than in the first passes.

    Those are the statistics of normalisation layers, which a small batch may not reach, and all that lies within a
    module that counts its passes, as one does that updates a target network now and then.
    """
    names: set[str] = set()
    for prefix, owner in named_owners(module):
        if hasattr(owner, "num_batches_tracked"):
            names.update(name for name, _ in owner.named_buffers(prefix) if owner.training)
        elif first.get(owner) != second[owner]:
            names.update(name for name, _ in [*owner.named_parameters(prefix), *owner.named_buffers(prefix)])
    return names


def list_declared(module: nn.Module) -> set[str]:
    """The tensors that submodules list in `DECLARATION`. Raises OptionsError for a name that does not exist."""
    names: set[str] = set()
    for prefix, owner in named_owners(module):
        declared = () if hasattr(owner, COMPILED_MODULE) else getattr(owner, DECLARATION, ())
        entries = [declared] if isinstance(declared, str) else declared
        for entry in entries:
            path = f"{prefix}.{entry}".removeprefix(".")
            if not (matches := [name for name in named_tensors(module) if f"{name}.".startswith(f"{path}.")]):
                raise OptionsError(f"{DECLARATION} of the model lists '{path}': list only its tensors and submodules")
            names.update(matches)
    return names
