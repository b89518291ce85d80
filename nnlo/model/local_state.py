"""The state of a model that no message carries, and what becomes of it if it changes after all."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.model.inspect.step_state import DECLARATION, OWN_KEY, SHARED_KEY, get_step_state
from nnlo.tensors.extra_state import EXTRA_KEY
from nnlo.tensors.flat import Layout
from nnlo.tensors.loading.hooks import ENTRIES_KEY, SavedEntries, describe_entries, find_scales, run_load_hooks
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.tensors.module_state import describe_entry, encode_extra, read_extra, write_encoded_extra, write_tensors
from nnlo.tensors.named import (
    as_bytes,
    as_real,
    compute_checksum,
    find_owner,
    is_persistent,
    name_parameters,
    named_buffers,
    named_loss_buffers,
    named_owners,
    named_tensors,
    saved_name,
)

#: The key of the added and the removed parameters in a checkpoint.
PARAMETERS_KEY = "nnlo.parameters"
#: The keys of a state that name no tensor.
_OTHER_KEYS = frozenset((EXTRA_KEY, PARAMETERS_KEY, ENTRIES_KEY, SHARED_KEY, OWN_KEY))
_OTHER_PARAMETERS = "the checkpoint's model has other parameters than this one, since its run had"
_CURE = (
    "give the model its final parameters before the training, as by prune.identity(layer, 'weight') for later "
    "pruning, and train anew"
)


class LocalState:
    """Watches the tensors that are taken for constant or may outgrow their place in a message, and the extra state.

    It also holds the variables of the step that the loss depends on; see `StepState`.

    A worker keeps its own copy of one that changes. It is part of the worker's checkpoint, and rank 0 gets it when
    training ends. `validation/worker_state.py` gives rank 0 most of that state at sync points too.

    Args:
        module: the model, before training.
        warns: whether this rank warns of changes.
        watches: whether it trains, and so has to look for them.

    Attributes:
        is_collected: whether rank 0 asks the workers for their changes.
        is_alone: whether one worker trains, in the process of rank 0. Both then use the same resized tensors and loss
            modules, which need no warning.
    """

    is_collected = True
    is_alone = False

    def __init__(self, module: nn.Module, layout: Layout, warns: bool = False, watches: bool = True) -> None:
        tensors = named_tensors(module)
        sent = {slot.name for slot in (*layout.parameters, *layout.buffers, *layout.counters)}
        self._module = module
        self._variables = get_step_state(module)
        self.warns = warns
        self._shapes = {name: tensor.shape for name, tensor in tensors.items()}
        unsent = [name for name in tensors if name not in sent]
        self._sent = set(map(saved_name, sent))
        self._adopted: Mapping[str, Tensor] = {}  # the result of `find_scales` for the resumed checkpoint
        self._checksums = {name: compute_checksum(tensors[name]) for name in unsent if watches}
        self._first_parameters = set(name_parameters(module))
        self._trained = {saved_name(slot.name) for slot in layout.parameters}
        self._layers = {saved_name(name) for name, _ in module.named_modules(remove_duplicate=False)}
        self._loss_layers = {path for path, _ in named_owners(module) if is_of_loss(path)}
        self._to_remove: list[str] = []  # by a resumed script, as the saved run had
        self._unused: dict[str, RemovableHandle] = {}  # those of them that have had no gradient yet
        self._warns_of_checkpoints = warns
        self._reported: set[str] = set()
        self._reported_effects: set[str] = set()
        self._extra = {name: describe_entry(value) for name, value in read_extra(module).items()} if watches else None

    def find_changes(self) -> dict[str, Tensor]:
        """The tensors that have changed without being sent; warns once of each, unless it is a cache."""
        changed = {}
        for name, tensor in named_tensors(self._module).items():
            is_resized = tensor.shape != self._shapes.get(name)
            if is_resized or (name in self._checksums and compute_checksum(tensor) != self._checksums[name]):
                changed[name] = tensor
        if self.warns:
            for name in sorted(changed.keys() - self._reported):
                self._reported.add(name)
                self._warn(name, changed[name])
        return changed

    def list_constants(self) -> list[str]:
        """The names of the plain dense tensors that no message carries; caches are left out."""
        return [
            name
            for name, tensor in named_tensors(self._module).items()
            if type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_quantized
            if saved_name(name) not in self._sent and is_persistent(self._module, name)
        ]

    def _warn(self, name: str, tensor: Tensor) -> None:
        fits = tensor.shape == self._shapes.get(name) and tensor.layout is torch.strided
        if self.is_alone and is_of_loss(name):
            return
        owner = "loss" if is_of_loss(name) else "model"
        if fits:
            LOG.warning(
                f"'{name}' of the {owner} has changed, and is not exchanged: each worker keeps its own, and the scores"
                f" and the best weights may miss the change: list it in the {owner}'s attribute {DECLARATION}"
            )
        elif is_persistent(self._module, name) and not self.is_alone:
            if tensor.layout is torch.strided and not isinstance(tensor, nn.Parameter):
                effect = "and validation and the final weights have the first worker's"
            else:
                effect = "the final weights have the first worker's, and a parameter server validates without them"
            if effect not in self._reported_effects:
                self._reported_effects.add(effect)
                LOG.warning(
                    f"'{name}' of the {owner} has changed, and is not exchanged, since it is resized or sparse: each"
                    f" worker keeps its own of such tensors, {effect}"
                )

    def find_resized(self) -> dict[str, Tensor]:
        """The buffers that have got another shape, so that each worker has its own; caches are left out."""
        buffers = named_buffers(self._module).items()
        resized = ((name, buffer) for name, buffer in buffers if buffer.shape != self._shapes.get(name))
        return {name: buffer for name, buffer in resized if is_persistent(self._module, name)}

    @contextmanager
    def keep_unsent(self) -> Iterator[None]:
        """Afterwards, the resized buffers that are no caches, and the unsent ones of loss modules, are as before.

        A validation in a worker's process has no copy of them, and an observer of quantisation changes them there too.
        So does a step that counts its calls in a variable, which is put back as well.
        """
        of_loss = {name: one for name, one in named_loss_buffers(self._module).items() if name not in self._sent}
        saved = {name: buffer.clone() for name, buffer in (self.find_resized() | of_loss).items()}
        with self._variables.save_for_validation():
            yield
        for name, buffer in named_buffers(self._module).items():
            if name in saved and buffer.shape == saved[name].shape:
                buffer.data = saved[name]

    def state_dict(self, persistent_only: bool = False) -> dict[str, Any]:
        """The changed tensors, each as its type, its shape and its bytes; any changed extra state; and variables."""
        changes = self.find_changes()
        if persistent_only:
            changes = {name: tensor for name, tensor in changes.items() if is_persistent(self._module, name)}
        state = encode_tensors(changes)
        if self._extra is not None:
            entries = read_extra(self._module).items()
            if extra := {name: value for name, value in entries if describe_entry(value) != self._extra.get(name)}:
                state[EXTRA_KEY] = encode_extra(extra)
        return state | self._variables.encode_shared()

    def save(self) -> dict[str, Any]:
        """The `state_dict` for a checkpoint, with the names of the parameters that the training has changed."""
        state = self.state_dict() | self._variables.encode_own()
        now = name_parameters(self._module)
        added = {name: now[name].requires_grad for name in state if name in now and name not in self._first_parameters}
        removed = sorted({*(self._first_parameters - now.keys()), *self._to_remove})
        if self._warns_of_checkpoints and (changes := self._find_lost_changes(state, added, removed)):
            self._warns_of_checkpoints = False
            LOG.warning("the checkpoints cannot be resumed, since the run has %s: %s", _describe(changes), _CURE)
        if entries := describe_entries(self._module):
            state[ENTRIES_KEY] = entries
        return state | {PARAMETERS_KEY: [added, removed]} if added or removed else state

    def _find_lost_changes(
        self, state: Mapping[str, Any], added: Collection[str], removed: Collection[str]
    ) -> dict[str, Collection[str]]:
        """The names of the changed tensors by what was done to them, if the first model cannot take this `state`."""
        of_model = [name for name in state if name not in _OTHER_KEYS and not is_of_loss(name)]
        in_new_layers = [name for name in of_model if name.rpartition(".")[0] not in self._layers]
        resized = self._trained & state.keys()
        # A parameter that has given way to others is computed by a hook or a class, which no checkpoint holds.
        if in_new_layers or resized or (added and removed):
            return {"removed": removed, "added": added or in_new_layers, "resized": resized}
        return {}

    def restore(self, state: Mapping[str, Any], trains_on: bool = True) -> None:
        """Load a result of `save`. Raises OptionsError if only the script could give the model such parameters.

        Unless the run `trains_on`, parameters that have given way to others get only a warning.
        """
        tensors = dict(state)
        tensors.pop(ENTRIES_KEY, None)
        if not trains_on:
            tensors.pop(OWN_KEY, None)
        elif self.warns:
            self._variables.warn_of_iterator()
        trainable, removed = tensors.pop(PARAMETERS_KEY, ({}, []))
        known = name_parameters(self._module)
        added = [name for name in trainable if name not in known]
        self._to_remove = [name for name in removed if name in known]
        if changes := self._find_lost_changes(tensors, added, self._to_remove):
            if trains_on or self._find_lost_changes(tensors, [], []):
                refuse_parameters(_CURE, **changes)
            warn_of_parameters(**changes)
            self._to_remove = []
        for name in added:
            owner, leaf = find_owner(self._module, name)
            empty = next(iter(known.values())).new_empty(0, dtype=getattr(torch, tensors[name][0]))
            setattr(owner, leaf, nn.Parameter(empty, trainable[name]))
        self.load_state_dict(tensors, warns=self.warns and trains_on)

    def run_load_hooks(self, state: Mapping[str, Any], entries: SavedEntries | None) -> None:
        """Run the module's load hooks, once it has its weights and `state`, which is a result of `save`."""
        run_load_hooks(self._module, entries, self.list_saved(state))
        self.note_load_hooks(state, entries)

    def list_saved(self, state: Mapping[str, Any]) -> set[str]:
        """The names of the tensors that a checkpoint with this `state` holds, and that load hooks must not change."""
        return self._sent | state.keys()

    def note_load_hooks(self, state: Mapping[str, Any], entries: SavedEntries | None) -> None:
        """Keep the result of `find_scales`, and do not count a cache that the hooks have computed as a change."""
        self._adopted = find_scales(self._module, entries)
        for name, tensor in named_tensors(self._module).items():
            if name in self._checksums and saved_name(name) not in state and not is_persistent(self._module, name):
                self._checksums[name] = compute_checksum(tensor)

    def write_adopted(self, vector: Tensor, layout: Layout) -> None:
        """Give a saved vector of weights the scales that `run_load_hooks` has given the model."""
        for slot in layout.parameters:
            if (value := self._adopted.get(saved_name(slot.name))) is not None:
                slot.view(vector).copy_(as_real(value))

    def watch_removed(self) -> None:
        """Let `check_removed` refuse only the parameters that get a gradient from now on."""
        parameters = name_parameters(self._module)

        def note_gradient(name: str, gradient: Tensor) -> None:
            self._unused.pop(name).remove()

        for name in self._trained.intersection(self._to_remove):
            self._unused[name] = parameters[name].register_hook(partial(note_gradient, name))  # type: ignore[no-untyped-call]

    def check_removed(self) -> None:
        """Look for parameters that the saved run had removed, once the script could have done so too.

        Raises:
            OptionsError: If one of them is trained. The others may be unused, and so get only a warning.
        """
        left = [name for name in self._to_remove if name in name_parameters(self._module)]
        if self._trained.intersection(left) - self._unused.keys():
            refuse_parameters("remove them in a resumed run too, before its first step", removed=left)
        if left:
            warn_of_parameters(removed=left)
        for hook in self._unused.values():
            hook.remove()
        self._unused = {}
        self._to_remove = []

    def load_state_dict(self, state: Mapping[str, Any], warns: bool = False) -> None:
        """Give the module the contents of a `state_dict`; with `warns`, say which variables cannot take theirs."""
        device = next(self._module.parameters()).device
        tensors = {}
        for name, value in decode_tensors(state).items():
            if is_of_loss(name) and name.rpartition(".")[0] not in self._loss_layers:  # the saved run had another loss
                continue
            owner, leaf = find_owner(self._module, name)
            if not hasattr(owner, leaf):
                owner.register_buffer(leaf, None)
            if (layout := getattr(getattr(owner, leaf), "layout", torch.strided)) is not torch.strided:
                value = value.to_sparse(layout=layout)
            tensors[name] = value.to(device)
        write_tensors(self._module, tensors)
        if EXTRA_KEY in state:
            write_encoded_extra(self._module, state[EXTRA_KEY])
        self._variables.load(state, warns)


def encode_tensors(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """The tensors as `LocalState.state_dict` has them: each as its type, its shape and its bytes."""
    return {
        saved_name(name): [str(one.dtype).removeprefix("torch."), list(one.shape), as_bytes(one.to_dense())]
        for name, one in tensors.items()
    }


def decode_tensors(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """The tensors in a result of `LocalState.state_dict` or `LocalState.save`, dense and on the CPU."""
    tensors = {}
    for name in state.keys() - _OTHER_KEYS:
        dtype, shape, data = state[name]
        value = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        as_bytes(value).copy_(data)
        tensors[saved_name(name)] = value
    return tensors


def refuse_parameters(cure: str = _CURE, **changes: Collection[str]) -> NoReturn:
    """Raise OptionsError for the names of tensors that the saved run had changed, by what it had done to them."""
    raise OptionsError(f"restore: {_OTHER_PARAMETERS} {_describe(changes)}: {cure}")


def warn_of_parameters(**changes: Collection[str]) -> None:
    """Warn of what `refuse_parameters` would refuse."""
    cure = "make that change again if the outputs depend on it"
    LOG.warning("restore: %s %s: %s", _OTHER_PARAMETERS, _describe(changes), cure)


def _describe(changes: Mapping[str, Collection[str]]) -> str:
    texts = []
    for verb, names in changes.items():
        if shown := ", ".join(f"'{name}'" for name in sorted(names)[:3]):
            texts.append(f"{verb} {shown}" if len(names) <= 3 else f"{verb} {shown} and {len(names) - 3} more")
    return " and ".join(texts)
