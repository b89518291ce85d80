"""Loads a model's weights from a file, and names the tensors that do not fit."""

from __future__ import annotations

import inspect
import json
import pickle
import textwrap
import zipfile
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import h5py
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from nnlo.adapter import KERAS_SUFFIXES, adapter_of
from nnlo.errors import DataError, describe_error
from nnlo.io_errors import is_file, raise_if_io_error, retry_io
from nnlo.logs import LOG
from nnlo.migrations.keras_names import list_twin_files, read_provenance_member
from nnlo.model.scores.trained_loss import TrainedLoss
from nnlo.runtime.launcher import launched_rank
from nnlo.tensors.attributes import ATTRIBUTE_PREFIX, write_attributes
from nnlo.tensors.extra_state import EXTRA_KEY, Decoder, read_nodes
from nnlo.tensors.loading.new_buffers import NEW_BUFFERS_KEY, load_with_new_buffers, note_built_buffers
from nnlo.tensors.module_state import list_tensors, read_state_dict
from nnlo.tensors.named import (
    OMITTED_KEY,
    compute_checksum,
    join_elements,
    join_from_safetensors,
    memory_key,
    parse_encoded_name,
    saved_name,
)
from nnlo.tensors.pt_files import read_pt, read_with_placeholders
from nnlo.torch_compat import COMPILED_MODULE, get_metadata, set_metadata

#: The key of the provenance in the metadata of a file.
PROVENANCE_KEY = "nnlo.provenance"
#: The member of a .keras file that has this key.
KERAS_METADATA = "metadata.json"
#: The most tensors named in one error.
_MAX_LISTED = 5
#: Usual endings of weights files; a file with another ending is read too if its content is of that kind.
_SUFFIXES = (".safetensors", ".pt", ".pth", ".bin")
_FLAGS = "--weights, --evaluate"
_MISMATCH_ADVICE = f"give weights of this model ({_FLAGS}), or the --model-params that they were made with"
_SAVE_ADVICE = "write it with torch.save(model.state_dict(), ...)"
#: For each model of the user's, the entry "names" of the provenance of its weights.
_TRAINED_NAMES: WeakKeyDictionary[object, dict[str, Any]] = WeakKeyDictionary()
_TRAINED_LOSSES: WeakKeyDictionary[object, TrainedLoss] = WeakKeyDictionary()
_DDP_PREFIX = "module."
_DEPTH = 3


def get_trained_names(module: nn.Module) -> dict[str, Any]:
    """The names of the columns and dimensions that a model was trained on; empty if nnlo does not know any."""
    return _TRAINED_NAMES.get(unwrap_model(module), {})


def set_trained_names(module: nn.Module, names: dict[str, Any]) -> None:
    """Note the names of the data that a model's weights are from, for as long as the model lives."""
    _TRAINED_NAMES[unwrap_model(module)] = names


def get_trained_loss(module: nn.Module) -> TrainedLoss:
    """The loss of a model's last training in this process, or of the weights that nnlo has loaded into it."""
    return _TRAINED_LOSSES.get(unwrap_model(module), TrainedLoss())


def set_trained_loss(module: nn.Module, loss: TrainedLoss) -> None:
    """Note the loss that a model's weights are from.

    An earlier function of the user's is dropped if it may refer to its model, which would never be freed.
    """
    if loss.function is not None:
        for model, other in list(_TRAINED_LOSSES.items()):
            if other.function is not loss.function and _may_hold_model(other.function):
                _TRAINED_LOSSES[model] = replace(other, function=None)
    _TRAINED_LOSSES[unwrap_model(module)] = loss


def _may_hold_model(function: Any) -> bool:
    """False for a function at the top of its module, a loss module without parameters, and a `partial` of these."""
    if isinstance(function, partial):
        return _may_hold_model(function.func) or any(map(callable, (*function.args, *function.keywords.values())))
    if isinstance(function, nn.Module):
        return bool(list(function.parameters()))
    return not inspect.isfunction(function) or "<locals>" in function.__qualname__


def unwrap_model(module: nn.Module) -> object:
    """The user's model, without the wrapper of a Keras model or of `torch.compile`."""
    model = adapter_of(module).model
    return getattr(model, COMPILED_MODULE, model)


def load_weights(model: nn.Module, path: Path, *, varying: Collection[str] = ()) -> None:
    """Load the model's weights from a .safetensors file, or from a state_dict that torch.save wrote.

    The state_dict may lie under a key of a script's checkpoint, and may have the prefix of DistributedDataParallel.

    Every tensor must be in the file with the right shape; tied tensors may be stored once. Tensors that
    --save-trainable-only has left out must be in the model as they were in that training. The file fits a model with
    and without torch.compile. A Keras model takes Keras' files too.

    The buffers that are named in `varying` may have another shape in the file, or be missing.

    Raises:
        DataError: if the file cannot be read, or naming the tensors that do not fit.
    """
    if adapter_of(model).load_archive(path):
        adopt_archive_names(model, path)
    else:
        load_stored_state(model, _choose_entry(model, read_weights_file(path), path), path, varying)


def adopt_archive_names(model: nn.Module, path: Path) -> None:
    """Note the names of the data that a file of Keras was trained on. `model` has just got its weights."""
    _adopt_provenance(model, read_provenance(path) or _read_twin_provenance(model, path))


def _read_twin_provenance(model: nn.Module, path: Path) -> dict[str, Any]:
    """The provenance of a file that a run wrote beside `path`, if that has names and the very weights of `model`."""
    for twin in filter(is_file, list_twin_files(path)):
        provenance = read_provenance(twin)
        if "names" not in provenance:
            continue
        with suppress(DataError):  # the user has not asked for this file
            tensors = read_weights_file(twin).values()
            stored = {compute_checksum(value) for value in tensors if isinstance(value, Tensor)}
            if all(compute_checksum(weights) in stored for weights in model.parameters() if weights.requires_grad):
                return provenance
    return {}


def _adopt_provenance(model: nn.Module, provenance: Mapping[str, Any]) -> None:
    names = {}
    with suppress(TypeError, ValueError):  # a damaged provenance does not keep the weights from loading
        names = dict(provenance.get("names", {}))
    set_trained_names(model, names)
    set_trained_loss(model, TrainedLoss.read(provenance))


def _choose_entry(model: nn.Module, saved: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """The part of a file that has the model's weights. Raises DataError if several entries fit the model, or none."""
    model_state = read_state_dict(model)
    entries = _list_state_dicts(saved)
    if entries.keys() <= {""} or model_state.keys() & set(map(saved_name, saved)):
        entries = {"": saved}
    buffers = {saved_name(name) for name, _ in model.named_buffers(remove_duplicate=False)}
    faults = {}
    for place, entry in entries.items():
        if not model_state.keys() & set(map(saved_name, entry)):
            entries[place] = _without_ddp_prefix(entry)
        state = {saved_name(name): value for name, value in entries[place].items()}
        faults[place] = _list_mismatches(model_state, state | _missing_tied_tensors(model_state, state), buffers)
    if entries.keys() == {""}:
        return entries[""]  # loading it reports what does not fit
    fitting = [place for place in entries if not faults[place]]
    if len(fitting) == 1:
        return entries[fitting[0]]
    if fitting:
        raise DataError(
            f"weights file '{path}' has several entries that fit the model, {' and '.join(fitting)}: save the one "
            f"that you mean, as by torch.save(checkpoint{fitting[0]}, 'weights.pt')"
        )
    listed = "; ".join(f"{place or 'the top level'} ({faults[place][0]})" for place in entries)
    raise DataError(f"weights file '{path}' has no entry that fits the model, among {listed}: {_MISMATCH_ADVICE}")


def load_stored_state(model: nn.Module, stored: Mapping[str, Any], path: Path, varying: Collection[str] = ()) -> None:
    """Load what has been read from the file of weights at `path`. Raises DataError if it does not fit the model.

    The model also gets the buffers that training has created or resized. `varying` is as for `load_weights`.
    """
    note_built_buffers(model)
    metadata = get_metadata(stored)
    adapter_of(model).build_from(metadata, path)
    state = OrderedDict((saved_name(name), value) for name, value in stored.items())
    model_state = read_state_dict(model)
    for name, tensor in list_tensors(model).items():
        if name in state:  # the file may have more than the model saves
            model_state.setdefault(name, tensor)
    try:
        for name in model_state.keys() - state.keys():
            join_from_safetensors(state, name, model_state[name])
    except RuntimeError as error:
        raise DataError(f"weights file '{path}' does not fit the model at {name}: {_MISMATCH_ADVICE}") from error
    state.update(_restore_extra_state(model_state, state, metadata.get(EXTRA_KEY, {}), path))
    attributes = {name: state.pop(name) for name in list(state) if name.startswith(ATTRIBUTE_PREFIX)}
    for name, checksum in metadata.get(OMITTED_KEY, {}).items():  # the model keeps what the file leaves out
        if name in model_state:
            tensor = state[name] = model_state[name]
            if not is_lazy(tensor) and compute_checksum(tensor) != checksum:
                raise DataError(
                    f"weights file '{path}' has only what was trained, and the model's {name} is not as it was in that"
                    " training: have get_model() build the same frozen weights, with the same --seed"
                )
    state.update(_missing_tied_tensors(model_state, state))
    state.update({name: model_state[name] for name in varying if name in model_state and name not in state})
    new_buffers = [*find_provenance(stored).get(NEW_BUFFERS_KEY, ()), *varying]
    checked = {name: value for name, value in state.items() if name in model_state or name not in new_buffers}
    buffers = {saved_name(name) for name, _ in model.named_buffers(remove_duplicate=False)}
    if mismatches := _list_mismatches(model_state, checked, buffers):
        more = [f"and {len(mismatches) - _MAX_LISTED} more"] if len(mismatches) > _MAX_LISTED else []
        listed = "; ".join(mismatches[:_MAX_LISTED] + more)
        raise DataError(f"weights file '{path}' does not fit the model: {listed}: {_MISMATCH_ADVICE}")
    set_metadata(state, metadata)
    try:
        load_with_new_buffers(model, state, new_buffers)
    except Exception as error:  # from the module's own load_state_dict hooks
        reason = textwrap.shorten(str(error) or describe_error(error), width=400)
        raise DataError(f"weights file '{path}' does not fit the model: {reason}: {_MISMATCH_ADVICE}") from error
    write_attributes(model, attributes)
    _adopt_provenance(model, find_provenance(stored))


def find_provenance(state: Mapping[str, Any]) -> dict[str, Any]:
    """The provenance in the metadata of a state_dict; empty if it has none, or a damaged one."""
    with suppress(KeyError, TypeError, ValueError):
        return dict(json.loads(get_metadata(state)[PROVENANCE_KEY]["json"]))
    return {}


def read_provenance(path: Path) -> dict[str, Any]:
    """What a file of weights says of their training; empty if nothing, or if `load_weights` has a fault to report."""
    try:
        return retry_io(path, lambda: _read_provenance(path))
    except Exception as error:
        raise_if_io_error(path, error)
        return {}


def _read_provenance(path: Path) -> dict[str, Any]:
    if path.suffix == ".safetensors":
        with safe_open(path, "pt") as file:
            return dict(json.loads(file.metadata()[PROVENANCE_KEY]))
    if path.suffix == ".keras":
        with zipfile.ZipFile(path) as archive:
            return read_provenance_member(archive) or dict(json.loads(archive.read(KERAS_METADATA))[PROVENANCE_KEY])
    if path.suffix in KERAS_SUFFIXES:
        with h5py.File(path) as file:
            return dict(json.loads(file.attrs[PROVENANCE_KEY]))
    return find_provenance(read_pt(path, mmap=True))


def _restore_extra_state(
    model_state: Mapping[str, Any], state: Mapping[str, Any], extra: Mapping[str, Any], path: Path
) -> dict[str, Any]:
    """The entries that are no tensors, unless `state` has them as they were. Raises DataError."""
    restored = {}
    try:
        for name, node in read_nodes(extra).items():
            if name not in state or name in extra["converted"]:
                restored[name] = Decoder(extra["tensors"]).decode(node, model_state.get(name))
    except Exception as error:
        raise DataError(
            f"weights file '{path}' has extra state that does not fit the model ({describe_error(error)}): build the "
            "model with objects of the same classes in its state_dict"
        ) from error
    for name, value in model_state.items():
        if not (isinstance(value, Tensor) or name in state or name in restored):
            restored[name] = value
            if launched_rank() == 0:
                LOG.warning("weights file '%s' lacks %s, which is not a tensor: the model keeps its own", path, name)
    return restored


def read_weights_file(path: Path) -> dict[str, Any]:
    """The tensors of a file by name, on the CPU. Runs no code from the file. Raises DataError."""
    if not is_file(path):
        raise DataError(f"weights file '{path}' is not there: give a .safetensors or .pt file ({_FLAGS})")
    try:
        if path.suffix == ".safetensors":
            return retry_io(path, lambda: _read_safetensors(path))
        state = retry_io(path, lambda: _read_checkpoint(path))
    except DataError:
        raise
    except Exception as error:
        raise_if_io_error(path, error)
        if path.suffix not in _SUFFIXES:
            fault = f"'{path}' is not a .safetensors or .pt file of weights: give such a file"
        elif "TorchScript" in str(error):
            fault = f"'{path}' is a whole model in TorchScript: give the file of its weights"
        else:  # without torch's advice to unpickle the file, which would run its code
            detail = "" if isinstance(error, pickle.UnpicklingError) else f" ({describe_error(error)})"
            fault = f"weights file '{path}' is damaged, or holds more than tensors{detail}: {_SAVE_ADVICE}"
        raise DataError(f"{fault} ({_FLAGS})") from error
    if not isinstance(state, dict) or not all(isinstance(name, str) for name in state):
        raise DataError(f"weights file '{path}' holds no state_dict: {_SAVE_ADVICE}")
    return state


def _read_checkpoint(path: Path) -> Any:
    """Read a file of `torch.save`. Objects beside a state_dict, such as a script's arguments, are not built."""
    try:
        return read_pt(path)
    except pickle.UnpicklingError:
        with suppress(ValueError):  # the file is no archive
            saved = read_with_placeholders(path)
            entries = [state for place, state in _list_state_dicts(saved).items() if place]
            if any(all(isinstance(value, Tensor) for value in state.values()) for state in entries):
                return saved
        raise


def _read_safetensors(path: Path) -> dict[str, Any]:
    """The tensors of a file, with the entries of its header where torch keeps the metadata of a state_dict."""
    state: OrderedDict[str, Tensor] = OrderedDict()
    for key, tensor in load_file(path).items():
        name, dtype = parse_encoded_name(key)
        state[name] = tensor if dtype is None else join_elements(tensor.clone(), dtype)  # a clone is aligned
    with safe_open(path, "pt") as file:
        header = file.metadata() or {}
    tensors = {name: state.pop(name) for name in list(state) if name.startswith(f"{EXTRA_KEY}.")}
    extra = {"json": header.get(EXTRA_KEY, "{}"), "tensors": tensors, "converted": ()}
    omitted = json.loads(header.get(OMITTED_KEY, "{}"))
    provenance = {"json": header.get(PROVENANCE_KEY, "{}")}
    set_metadata(state, {OMITTED_KEY: omitted, EXTRA_KEY: extra, PROVENANCE_KEY: provenance})
    return state


def _missing_tied_tensors(model_state: Mapping[str, Any], state: Mapping[str, Any]) -> dict[str, Tensor]:
    """The tensors that `state` lacks because it stores tied ones under one name only, as safetensors files do."""
    keys = {name: memory_key(name, value) for name, value in model_state.items() if isinstance(value, Tensor)}
    present = {keys[name]: value for name, value in state.items() if name in keys}
    return {name: present[key] for name, key in keys.items() if name not in state and key in present}


def _list_mismatches(model_state: Mapping[str, Any], state: Mapping[str, Any], buffers: set[str]) -> list[str]:
    """A short text for each tensor that is missing, unknown or of another shape. A model may resize its `buffers`."""
    tensors = {name: value for name, value in model_state.items() if isinstance(value, Tensor) and not is_lazy(value)}
    fixed = {name: value for name, value in tensors.items() if not (name in buffers or name.endswith("_extra_state"))}
    return [
        *(f"it lacks {name}" for name in model_state if name not in state),
        *(f"the model has no {name}" for name in state if name not in model_state),
        *(
            f"{name} is {_format_shape(state[name])} there, {_format_shape(value)} in the model"
            for name, value in fixed.items()
            if name in state and _format_shape(state[name]) != _format_shape(value)
        ),
    ]


def _format_shape(value: Any) -> str:
    """The shape of a tensor, the type of another value."""
    return str(tuple(value.shape)) if isinstance(value, Tensor) else type(value).__name__


def _list_state_dicts(saved: Any, depth: int = _DEPTH) -> dict[str, Mapping[str, Any]]:
    """Find the `state_dict`s in a checkpoint that a script has written with `torch.save`.

    The keys are their places, such as "['model']". The place of `saved` itself is an empty string.
    """
    if not isinstance(saved, Mapping) or not all(isinstance(name, str) for name in saved):
        return {}
    found = {"": saved} if any(isinstance(value, Tensor) for value in saved.values()) else {}
    for name, value in saved.items() if depth else ():
        found |= {f"[{name!r}]{place}": state for place, state in _list_state_dicts(value, depth - 1).items()}
    return found


def _without_ddp_prefix(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """The state of the model within `DistributedDataParallel` or `DataParallel`, if all names have their prefix."""
    if not all(saved_name(name).startswith(_DDP_PREFIX) for name in state):
        return state
    inner = OrderedDict((saved_name(name).removeprefix(_DDP_PREFIX), value) for name, value in state.items())
    versions = get_metadata(state).items()
    set_metadata(inner, {f"{saved_name(path)}.".removeprefix(_DDP_PREFIX)[:-1]: entry for path, entry in versions})
    return inner
