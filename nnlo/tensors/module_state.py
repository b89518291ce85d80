"""Reads and writes the state of a user's model. All calls of its `state_dict` and `load_state_dict` are here.

A model may override these methods, and save only some of its tensors. So they serve for files of weights, and for
"extra" entries, which are neither parameters nor buffers. The tensors themselves are read and written directly,
and `loading/hooks.py` then runs what the model does on loading. No name here has the parts that torch.compile adds.

`ModelSnapshot` undoes what load hooks did: optimizers and messages rely on the tensors' objects, memory and names.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import is_dataclass
from itertools import zip_longest
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrize import is_parametrized

from nnlo.errors import OptionsError, describe_error
from nnlo.logs import warn_once
from nnlo.tensors.attributes import read_attributes, write_attributes
from nnlo.tensors.extra_state import DEVICE_MARK, Decoder, Encoder
from nnlo.tensors.loading.pruning import refresh_pruned_weights
from nnlo.tensors.named import (
    are_identical,
    compute_checksum,
    find_owner,
    list_places,
    memory_key,
    named_loss_buffers,
    named_owners,
    saved_name,
    uncompiled,
    with_data,
)
from nnlo.tensors.placement import deep_copy
from nnlo.tensors.sharded import has_shards, is_sharded, local_part
from nnlo.torch_compat import get_metadata, keep_version, non_persistent_buffers, own_buffers, set_metadata


class ModelList(nn.ModuleList):
    """Several models that train together. Here, each is asked for its `state_dict` as if it were alone."""


class ModuleState(NamedTuple):
    """The results of `list_tensors` and `read_extra`."""

    tensors: dict[str, Tensor]
    extra: dict[str, Any]


def _list_models(model: nn.Module) -> dict[str, nn.Module]:
    """The user's models by the prefixes of their names. A wrapper would bypass their own methods."""
    if isinstance(model, ModelList):
        return {f"{number}.": uncompiled(part) for number, part in enumerate(model)}
    return {"": uncompiled(model)}


def read_state_dict(model: nn.Module) -> OrderedDict[str, Any]:
    """What the model's `state_dict` gives, with the metadata. Tied tensors of a sharded model are one object."""
    state: OrderedDict[str, Any] = OrderedDict()
    versions: dict[str, Any] = {}
    for prefix, part in _list_models(model).items():
        has_ties = len(_name_tensors(part)) > len([*part.parameters(), *part.buffers()])
        own = part.state_dict(keep_vars=True) if has_ties and has_shards(part) else part.state_dict()
        state |= {saved_name(prefix + name): value for name, value in own.items()}
        versions |= {saved_name(prefix + name).rstrip("."): entry for name, entry in get_metadata(own).items()}
    set_metadata(state, OrderedDict(versions))
    return state


def load_state_dict(model: nn.Module, state: Mapping[str, Any]) -> None:
    """Call the model's `load_state_dict`, whose errors pass. `state` may lack what the model's `state_dict` lacks."""
    versions = {saved_name(name): entry for name, entry in get_metadata(state).items()}
    for prefix, part in _list_models(model).items():
        own = part.state_dict()
        names = {saved_name(name): name for name in (*dict(part.named_parameters()), *dict(part.named_buffers()), *own)}
        given = {saved_name(name).removeprefix(prefix): state[name] for name in state if name.startswith(prefix)}
        loaded = OrderedDict((names.get(name, name), value) for name, value in given.items())
        paths = {name: saved_name(prefix + name).rstrip(".") for name in get_metadata(own)}
        set_metadata(loaded, {name: versions.get(path, {}) for name, path in paths.items()})
        try:
            part.load_state_dict(copy(loaded))
        except RuntimeError:
            with suppress(TypeError, AttributeError):  # an override may take no `strict`, and return nothing
                if loaded.keys() >= own.keys() and not part.load_state_dict(loaded, strict=False).unexpected_keys:
                    continue
            raise
    refresh_pruned_weights(model)


def _name_tensors(model: nn.Module) -> dict[str, Tensor]:
    named = (*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False))
    return {saved_name(name): tensor for name, tensor in (*named, *named_loss_buffers(model).items())}


def list_tensors(model: nn.Module) -> dict[str, Tensor]:
    """The parameters and buffers under all their names, in the model's memory; none that is lazy or sharded."""
    named = _name_tensors(model)
    return {name: tensor.detach() for name, tensor in named.items() if not (is_lazy(tensor) or is_sharded(tensor))}


def check_parameters(model: nn.Module, tensors: Mapping[str, Tensor], origin: str) -> None:
    """Raise OptionsError if `tensors` from `origin` lack a parameter, or have another shape for one."""
    for name, parameter in model.named_parameters():
        if is_lazy(parameter) or is_sharded(parameter):
            continue
        other = tensors.get(saved_name(name))
        if other is None or other.shape != parameter.shape:
            fault = f"which has no '{name}' of the shape {tuple(parameter.shape)}"
            raise OptionsError(f"the model differs from {origin}, {fault}: build the same model")


def write_tensors(model: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Give the model's parameters and buffers these values and shapes. Names that it does not have are ignored."""
    own = _name_tensors(model)
    for path, owner in named_owners(model):
        for leaf, buffer in own_buffers(owner).items():
            if buffer is None and (value := tensors.get(saved_name(f"{path}.{leaf}".lstrip(".")))) is not None:
                setattr(owner, leaf, value.clone())
    for name in own.keys() & tensors.keys():
        _write_tensor(*find_owner(model, name), tensors[name])


def write_changed_tensors(model: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """As `write_tensors`, but only for the values that differ: a constant may be read-only, such as a mapped file."""
    own = list_tensors(model)
    unchanged = {name for name in own.keys() & tensors.keys() if are_identical(own[name], tensors[name])}
    write_tensors(model, {name: tensor for name, tensor in tensors.items() if name not in unchanged})


def _write_tensor(owner: nn.Module, name: str, value: Tensor) -> None:
    tensor = getattr(owner, name)
    if is_lazy(tensor):
        tensor.materialize(value.shape)
    if tensor.layout not in (torch.strided, torch.sparse_coo):  # torch cannot assign to their `data`
        setattr(owner, name, with_data(tensor, value.to(tensor.device, copy=True)))
    elif tensor.is_sparse or tensor.shape != value.shape or 0 in tensor.stride():
        tensor.data = value.to(tensor.device, copy=True)
    else:
        with torch.inference_mode(tensor.is_inference()):
            tensor.detach().copy_(value)


def read_extra(model: nn.Module) -> dict[str, Any]:
    """The state that is no parameter or buffer: such entries of the `state_dict`, and the followed plain attributes."""
    return _read_extra_entries(model) | read_attributes(model)


def _read_extra_entries(model: nn.Module) -> dict[str, Any]:
    try:
        state = read_state_dict(model)
    except Exception:  # such a model trains, and fails only where a file of weights is asked for
        return {}
    named = _name_tensors(model)
    extra = {name: value for name, value in state.items() if name not in named}
    renamed = {name: value for name, value in extra.items() if isinstance(value, Tensor)}
    if renamed:
        memory = {memory_key(name, tensor) for name, tensor in named.items() if not is_sharded(tensor)}
        for name, value in renamed.items():
            if is_sharded(value) or memory_key(name, value) in memory:
                del extra[name]
    return extra


def describe_entry(value: Any) -> tuple[Any, list[int]]:
    """A value that is equal for equal entries, as far as an `Encoder` can encode them."""
    encoder = Encoder()
    return encoder.encode(value), list(map(compute_checksum, encoder.tensors.values()))


def write_extra(model: nn.Module, extra: Mapping[str, Any]) -> None:
    """Load results of `read_extra`, unless the model has them already. Its parameters and buffers stay as they are."""
    extra = write_attributes(model, extra)
    own = _read_extra_entries(model) if extra else {}
    encoder = Encoder()
    encoder.encode(extra)
    if not encoder.omitted and all(describe_entry(extra[name]) == describe_entry(own.get(name)) for name in extra):
        return
    snapshot = ModelSnapshot(model)
    buffers = list(model.buffers())
    try:
        state = read_state_dict(model)
        state.update(extra)
        load_state_dict(model, state)
        if all(name.endswith("_extra_state") for name in extra) and snapshot.has_changed():
            snapshot.restore()  # as `run_load_hooks` does; these entries can do without the hooks
            for name, value in extra.items():
                find_owner(model, name)[0].set_extra_state(value)
    except Exception as error:
        _warn_of_own(extra, error)
    snapshot.restore_tensors(buffers)


def _warn_of_own(extra: Mapping[str, Any], error: Exception) -> None:
    warn_once(
        f"the model may keep its own '{next(iter(extra))}', which nnlo cannot load ({describe_error(error)}): make "
        "it a buffer, or have load_state_dict() take what state_dict() gives"
    )


def encode_extra(extra: Mapping[str, Any]) -> list[Any]:
    """Results of `read_extra` as plain values and tensors, for a checkpoint."""
    encoder = Encoder(marks_devices=True)
    return [{name: encoder.encode(value) for name, value in extra.items()}, encoder.tensors]


def write_encoded_extra(model: nn.Module, encoded: list[Any]) -> None:
    """As `write_extra`, for a result of `encode_extra`. Tensors that were on a device go to the model's."""
    nodes, tensors = encoded
    if (weights := next(model.parameters(), None)) is not None:
        tensors = {name: one.to(weights.device) if name.endswith(DEVICE_MARK) else one for name, one in tensors.items()}
    own = read_extra(model)
    try:
        extra = {name: Decoder(tensors).decode(node, own.get(name)) for name, node in nodes.items()}
    except ValueError as error:
        _warn_of_own(nodes, error)
    else:
        write_extra(model, extra)


@contextmanager
def keep_state(model: nn.Module, names: Collection[str]) -> Iterator[None]:
    """A context after which the extra state and the tensors of these `names` in `list_tensors` are as before.

    The body may write to the other tensors only the values that they have. Autograd sees none of these writes, so the
    backward pass of an earlier loss still works. The copies are kept on the CPU.
    """
    before = _name_tensors(model)
    tensors = list_tensors(model)
    saved = {name: tensors[name].to("cpu", copy=True) for name in names}
    extra = {name: copy_entry(value) for name, value in read_extra(model).items()}
    with ExitStack() as versions:
        for tensor in tensors.values():
            if not tensor.is_inference():
                versions.enter_context(keep_version(tensor))
        try:
            yield
        finally:
            write_extra(model, extra)
            for name, tensor in _name_tensors(model).items():
                # A cache that `forward` has replaced by a larger one stays, like the attributes that describe it.
                if name in saved and (tensor is before[name] or tensor.shape == saved[name].shape):
                    _write_tensor(*find_owner(model, name), saved[name])


def copy_entry(value: Any) -> Any:
    """A copy of an extra entry, which loading another may change in place; the entry itself if it has no copy."""
    try:
        return deep_copy(value)
    except Exception:  # such as an object with an open file, which no other rank can send either
        return value


def copy_state(model: nn.Module) -> ModuleState:
    """The model's state, with copies of its parameters and buffers on the CPU."""
    tensors = {name: tensor.to("cpu", copy=True) for name, tensor in list_tensors(model).items()}
    return ModuleState(tensors, read_extra(model))


class ModelSnapshot:
    """A model's tensors, with copies on the CPU, and the classes and attributes of its submodules."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._classes = {module: type(module) for module in model.modules()}
        # A parametrized module has a class of its own, with a property for each such tensor.
        self._members = {type(module): dict(vars(type(module))) for module in filter(is_parametrized, self._classes)}
        self._containers: list[tuple[Any, Any]] = []  # with the flags, and the tables of tensors, submodules and hooks
        for module in self._classes:
            values = [vars(module), *vars(module).values()]
            settings = [one for one in values if is_dataclass(type(one)) or type(one) is SimpleNamespace]
            values += [getattr(one, "__dict__", None) for one in settings]
            self._containers += [(one, copy(one)) for one in values if type(one) in (list, set, dict, OrderedDict)]
        self._parts = (*model.modules(), *model.parameters())
        self._places = {place: tensor for place, tensor in list_places(model) if not is_lazy(tensor)}
        self._memory = {tensor: local_part(tensor) for tensor in self._places.values()}
        self._values = {tensor: data.to("cpu", copy=True) for tensor, data in self._memory.items()}

    def has_changed(self) -> bool:
        """Whether a parameter, a persistent buffer or a dtype has changed, or the model has other submodules."""
        for (owner, leaf), old in self._places.items():
            new = getattr(owner, leaf, None)
            if leaf not in non_persistent_buffers(owner):
                if not isinstance(new, Tensor) or not are_identical(local_part(new), self._values[old]):
                    return True
            elif isinstance(new, Tensor) and new.dtype != self._values[old].dtype:
                return True
        # Not by hashes: that of a metric of torchmetrics changes with its state.
        parts = (*self._model.modules(), *self._model.parameters())
        return any(part is not saved for part, saved in zip_longest(parts, self._parts))

    def restore(self) -> None:
        """Undo all changes."""
        for module, saved_class in self._classes.items():
            if type(module) is not saved_class:
                module.__class__ = saved_class
        for saved_class, members in self._members.items():
            for name in members.keys() - vars(saved_class).keys():
                setattr(saved_class, name, members[name])
        for container, contents in self._containers:  # in place, since the handles of hooks refer to them
            container.clear()
            (container.extend if isinstance(container, list) else container.update)(contents)
        self.restore_tensors(self._values)

    def restore_tensors(self, caches: Iterable[Tensor]) -> None:
        """Put back the parameters, the persistent buffers and these `caches`, with their memory and values."""
        kept = set(caches)
        for (owner, leaf), tensor in self._places.items():
            if leaf in non_persistent_buffers(owner) and tensor not in kept:
                continue
            if getattr(owner, leaf, tensor) is not tensor:
                setattr(owner, leaf, tensor)
            data = self._memory[tensor]
            if not are_identical(data, self._values[tensor]):  # a constant may be read-only memory
                with torch.inference_mode(data.is_inference()):
                    data.copy_(self._values[tensor])
            if tensor.layout in (torch.strided, torch.sparse_coo) and not is_sharded(tensor):
                tensor.data = data  # last, since `copy_` gives a sparse tensor new memory
