"""Finds out what a forward pass changes in a model, and undoes it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from nnlo.errors import OptionsError
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts, eager_mode
from nnlo.model.inspect.reachable import select_values
from nnlo.model.inspect.saved_tensors import LARGE, SavedTensor, WriteRecorder, has_lazy_tensors
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.step_state import DECLARATION, get_step_state
from nnlo.model.inspect.variables import is_array
from nnlo.model.inspect.write_guard import WriteGuard
from nnlo.tensors.flat import StateChanges, is_all_finite
from nnlo.tensors.named import list_recurrent_weights, named_buffers, named_owners, named_tensors, saved_name
from nnlo.tensors.placement import device_of
from nnlo.torch_compat import COMPILED_MODULE, own_buffers, own_modules, own_parameters

_COUNTER_TYPES = (torch.int32, torch.int64)
#: A sparing `SavedState` copies only so many bytes before it sees a write.
_SPARE_BYTES = 1 << 20


class SavedState:
    """One copy of a module's parameters and buffers, to which any number of trial passes return.

    Use it as a context, at whose end all values are exactly as they were, and run each pass within `undoing`. The first
    of these makes the copy. What a lazy module initialises stays: its attributes, its tensors, and the parameters of
    its submodules. In `fit`, the copy includes all that the step's code reaches, unless it `is_model_only`.

    Beyond the first MiB, a state that `is_sparing` copies a tensor only once `undoing` or `watching` sees a write to
    it. Other writes to such a tensor stay.
    """

    def __init__(self, module: nn.Module, is_sparing: bool = False, is_model_only: bool = False) -> None:
        self.module = module
        if any(isinstance(owner, getattr(torch.jit, "ScriptModule", ())) for owner in module.modules()):
            is_sparing = False  # no write within TorchScript can be seen
        self._room = _SPARE_BYTES if is_sparing else math.inf
        self.tensors: dict[str, SavedTensor] = {}
        self._is_model_only = is_model_only
        self._reached: Snapshot | None = None
        self._guard = WriteGuard((), (), (), ())
        self._others: list[SavedTensor] = []  # the parameters of other networks

    def __enter__(self) -> SavedState:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()
        self.tensors.clear()
        self._reached = None
        self._others = []

    def restore(self) -> None:
        """Give all parameters and buffers their saved values."""
        for tensor in (*self.tensors.values(), *self._others):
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
    def shifting(self, share: float) -> Iterator[set[Tensor]]:
        """Around `undoing`, change the trainable weights that have no copy by about this `share`; yields them."""
        uncopied = [saved for saved in self.tensors.values() if share and saved.can_flip]
        chosen = list({saved.memory.data_ptr(): saved for saved in uncopied}.values())
        with ExitStack() as undo:
            for saved in chosen:
                saved.flip_bits(share)
                undo.callback(saved.flip_bits, share)
            yield {saved.tensor for saved in uncopied}

    def _save_reached(self) -> Snapshot:
        if self._reached is None:
            self._reached = Snapshot()
            variables = get_step_state(self.module)
            if members := [] if self._is_model_only else variables.list_members():
                self._guard = self._reached.add_members(members, self.module, variables.list_strangers())
                others = {one.value for one in select_values(members) if isinstance(one.value, nn.Parameter)}
                dense = filter(is_array, others - set(self.module.parameters()))
                self._others = [SavedTensor(tensor, waits_for_write=tensor.numel() >= LARGE) for tensor in dense]
        return self._reached

    def list_written_others(self) -> set[Tensor]:
        """Within `undoing` with `records_writes`, the parameters of other networks that the pass has changed."""
        return {
            saved.tensor for saved in self._others if saved.is_changed(saved.tensor, may_move=not saved.tensor.is_cpu)
        }

    @contextmanager
    def undoing(self, records_writes: bool = False, locks_arrays: bool = False) -> Iterator[None]:
        """Afterwards, the parameters, gradients, buffers, modes and plain attributes of all submodules are as before.

        The pass may fail: on a GPU too, an index out of range only raises an exception.

        A write to large weights through `.data` may last until the end of the outer context, since finding it takes as
        long as a copy. With `records_writes`, `tensors` know of such writes, even of those that change no value.
        A write to a NumPy array that is too large for a copy lasts. With `locks_arrays`, it fails instead.
        """
        module = self.module
        self.save()
        reached = self._save_reached()
        gradients = [(parameter, parameter.grad) for parameter in module.parameters()]
        tensors = [*self.tensors.values(), *self._others]
        watched = [saved for saved in tensors if records_writes or saved.values is saved.memory]
        try:
            recording = WriteRecorder(watched, list_recurrent_weights(module)) if watched else nullcontext()
            attributes, guard = Snapshot().add_attributes(module), self._guard.undoing(locks_arrays)
            with reached, attributes, catch_kernel_asserts(device_of(module)), recording, guard:
                yield
        finally:
            for saved in tensors:
                saved.restore(is_thorough=False)
            for parameter, gradient in gradients:
                parameter.grad = gradient


@contextmanager
def preserve_state(module: nn.Module, is_sparing: bool = False, is_model_only: bool = False) -> Iterator[SavedState]:
    """Afterwards, the module is as it was; see `SavedState`."""
    with SavedState(module, is_sparing, is_model_only) as state, state.undoing():
        yield state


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


def find_state_changes(state: SavedState, probe: Callable[[], object]) -> StateChanges:
    """What training will change in the module, judging by forward passes, which leave no trace.

    There is a second pass only if the module has more state than its trainable parameters.

    Args:
        probe: runs one forward pass. If it fails, as BatchNorm does for one sample, all buffers count as changing.

    Raises:
        OptionsError: if the forward pass creates or unfreezes a parameter, or a declared name does not exist.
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
                if name in saved and parameter is saved[name].tensor:
                    raise OptionsError(describe_unfrozen(name))
                raise OptionsError(
                    f"the model's forward() creates parameter '{name}', which would then not be trained: create it in"
                    " __init__, and change only its data"
                )
    exact = frozenset(untrained - averaged) | spoiled
    return StateChanges(frozenset(changed - trained), exact, frozenset(changed & trained), spoiled=spoiled)


def describe_unfrozen(name: str) -> str:
    """The line for a parameter that has become trainable after the layout of messages was fixed."""
    return (
        f"the model or the step has unfrozen '{name}', which nnlo would not train, since it was frozen at the start: "
        "build it trainable, and freeze it in the step until its turn"
    )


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
    for path, is_attribute in _list_declarations(module):
        matches = [name for name in named_tensors(module) if f"{name}.".startswith(f"{path}.")]
        if not (matches or is_attribute):
            raise OptionsError(
                f"{DECLARATION} of the model lists '{path}': list only its tensors, attributes and submodules"
            )
        names.update(matches)
    return names


def list_declared_attributes(module: nn.Module) -> list[str]:
    """The paths of the plain attributes that submodules list in `DECLARATION`."""
    return [saved_name(path) for path, is_attribute in _list_declarations(module) if is_attribute]


def _list_declarations(module: nn.Module) -> Iterator[tuple[str, bool]]:
    """Each path that is listed, and whether it is that of a plain attribute."""
    for prefix, owner in named_owners(module):
        declared = () if hasattr(owner, COMPILED_MODULE) else getattr(owner, DECLARATION, ())
        for entry in [declared] if isinstance(declared, str) else declared:
            first = entry.partition(".")[0]
            is_registered = any(first in members(owner) for members in (own_parameters, own_buffers, own_modules))
            yield f"{prefix}.{entry}".removeprefix("."), hasattr(owner, first) and not is_registered
