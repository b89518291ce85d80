"""Writes a model's weights to files."""

from __future__ import annotations

import codecs
import errno
import io
import json
import os
import pickle
import shutil
import warnings
import zipfile
from collections import Counter, OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy, deepcopy
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

import h5py
import torch
from safetensors import SafetensorError
from safetensors.torch import save, save_file
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.dlpack import from_dlpack

from nnlo.adapter import adapter_of
from nnlo.combinations import WHOLE_WEIGHTS, refuse
from nnlo.errors import describe_error
from nnlo.io_errors import find_io_error
from nnlo.logs import LOG, warn_once
from nnlo.model.weight_files import KERAS_METADATA, PROVENANCE_KEY, unwrap_model
from nnlo.runtime.rng import isolated_rng
from nnlo.storage.io.atomic import atomic_write, is_disk_full, merge_write_errors, try_side_by_side, try_write
from nnlo.tensors.attributes import read_attributes
from nnlo.tensors.extra_state import EXTRA_KEY, Decoder, Encoder, is_plain, store_nodes
from nnlo.tensors.loading.new_buffers import NEW_BUFFERS_KEY, list_new_buffers
from nnlo.tensors.module_state import load_state_dict, read_state_dict
from nnlo.tensors.named import (
    OMITTED_KEY,
    compute_checksum,
    encode_unknown_dtypes,
    memory_key,
    named_tensors,
    split_for_safetensors,
    view_bytes,
    with_data,
)
from nnlo.tensors.pt_files import PickledEntry, read_with_placeholders
from nnlo.tensors.sharded import has_shards, is_sharded
from nnlo.tensors.structure import map_tensors, to_device
from nnlo.torch_compat import get_metadata, set_metadata

#: Smaller tensors are always copied before they are saved.
_LARGE_BYTES = 1 << 16
#: From so many values on, the two files of weights are written at the same time.
_SIDE_BY_SIDE_VALUES = 1 << 20
#: Trained weights are recognized by up to so many values from all over each parameter.
_CHECKED_VALUES = 1 << 14
#: Where the JSON of a safetensors file begins.
_HEADER_START = 8
#: For models whose files leave out what was not trained: the checksums of those tensors before training.
_UNTRAINED: WeakKeyDictionary[nn.Module, dict[str, int]] = WeakKeyDictionary()
#: The provenance of each model that is trained, as JSON.
_PROVENANCE: WeakKeyDictionary[object, str] = WeakKeyDictionary()
#: The provenance of trained weights that were handed to the user, by `_checksum_parameters`.
_TRAINED: dict[tuple[int, ...], Mapping[str, Any]] = {}


class WeightFiles(NamedTuple):
    """The paths of two files with the same weights: for safetensors' load_model, and for torch's load_state_dict."""

    safetensors: Path
    pt: Path

    @property
    def keras(self) -> Path:
        """The path for the whole model beside them, if that is one of Keras."""
        return self.pt.with_suffix(".keras")


def select_saved_tensors(module: nn.Module, trainable_only: bool) -> None:
    """Before training, choose whether the model's files leave out frozen tensors that stay as they are."""
    state = read_state_dict(module) if trainable_only else {}
    parameters = module.named_parameters() if trainable_only else ()
    trained = {memory_key(name, weights) for name, weights in parameters if weights.requires_grad}
    _UNTRAINED[module] = {
        name: compute_checksum(value)
        for name, value in state.items()
        if isinstance(value, Tensor) and memory_key(name, value) not in trained
    }


def set_provenance(module: nn.Module, provenance: Mapping[str, Any]) -> None:
    """Have the files of a model's weights say what they were trained with."""
    _PROVENANCE[unwrap_model(module)] = json.dumps(provenance)


def get_provenance(module: nn.Module) -> dict[str, Any]:
    """What `set_provenance` has noted of the model's last training in this process; empty without one."""
    return dict(json.loads(_PROVENANCE.get(unwrap_model(module), "{}")))


def remember_training(module: nn.Module, provenance: Mapping[str, Any]) -> None:
    """Note the provenance of the weights that a model has now, for `recall_training`."""
    if provenance:
        _TRAINED[_checksum_parameters(module)] = provenance


@contextmanager
def remembering_training(module: nn.Module) -> Iterator[None]:
    """Call `remember_training` after a training in this context, unless it has left the weights as they were."""
    before = _checksum_parameters(module)
    yield
    if _checksum_parameters(module) != before:
        remember_training(module, get_provenance(module))


def recall_training(module: nn.Module) -> Mapping[str, Any]:
    """What `remember_training` has noted of these weights; empty if nothing.

    It goes by their values, so it knows a copy of the model, and does not know a model whose weights were reset.
    """
    return _TRAINED.get(_checksum_parameters(module), {}) if _TRAINED else {}


def _checksum_parameters(module: nn.Module) -> tuple[int, ...]:
    checksums = []
    for weights in module.parameters():
        if not (is_lazy(weights) or weights.is_meta or is_sharded(weights)) and weights.layout is torch.strided:
            stride = weights.numel() // _CHECKED_VALUES + 1
            checksums.append(compute_checksum(weights.detach().flatten()[::stride]))
    return tuple(sorted(checksums))


def write_weights(paths: WeightFiles, module: nn.Module) -> None:
    """Write the parameters and buffers of `copy_state_dict` as CPU tensors; tied ones are stored once and stay tied.

    Each file is replaced atomically, even if the other cannot be written. Raises WriteError.
    """
    write_state_dict(paths, copy_state_dict(module, borrows=True))


def write_state_dict(paths: WeightFiles, state: Mapping[str, Any]) -> None:
    """Write a result of `copy_state_dict`, as `write_weights` does. Raises WriteError."""

    def write_safetensors() -> None:
        with atomic_write(paths.safetensors) as temporary, _catch_disk_errors():
            save_safetensors(state, temporary)

    write_torch = partial(write_pt, paths.pt, state)
    if sum(value.numel() for value in state.values() if isinstance(value, Tensor)) < _SIDE_BY_SIDE_VALUES:
        errors = [try_write(write_safetensors), try_write(write_torch)]
    else:
        errors = try_side_by_side(write_safetensors, write_torch)
    if error := merge_write_errors(errors):
        raise error


def write_pt(path: Path, state: Mapping[str, Any]) -> None:
    """Write a result of `copy_state_dict` for `torch.load`. Raises WriteError."""
    write_object(path, _unpickle_entries(state))


def write_object(path: Path, value: object) -> None:
    """Replace a file atomically with what `torch.save` makes of `value`. Raises WriteError."""
    with atomic_write(path) as temporary, open(temporary, "wb") as file, _catch_disk_errors():
        torch.save(value, file)


def save_safetensors(state: Mapping[str, Any], path: Path) -> None:
    """Write a result of `copy_state_dict`; the same state gives the same bytes."""
    metadata = safetensors_metadata(state)
    # safetensors makes a temporary file of its own. After a kill, it is found by the name of this folder.
    folder = path.with_name(f"{path.name}.parts")
    folder.mkdir(0o700, exist_ok=True)
    try:
        save_file(encode_unknown_dtypes(drop_tied_tensors(state), _can_save), folder / path.name, metadata=metadata)
        with suppress(OSError):  # `path` may be new, or on a share with fixed modes
            shutil.copymode(path, folder / path.name)
        os.replace(folder / path.name, path)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    # safetensors writes the entries of the metadata in a random order.
    ordered = json.dumps({"__metadata__": metadata}, separators=(",", ":")).encode()[:-1]
    with open(path, "r+b") as file:
        file.seek(_HEADER_START)
        if sorted(file.read(len(ordered))) == sorted(ordered):
            file.seek(_HEADER_START)
            file.write(ordered)


@cache
def _can_save(dtype: torch.dtype) -> bool:
    """Whether the installed safetensors knows this dtype."""
    try:
        save({"probe": torch.empty(1, dtype=dtype, device="cpu")})
    except (KeyError, SafetensorError):
        return False
    return True


def write_keras(path: Path, module: nn.Module) -> bool:
    """Write a .keras file; False for a torch model and, with a warning, if Keras cannot save it. Raises WriteError."""
    if not adapter_of(module).is_keras:
        return False
    with atomic_write(path) as temporary:
        try:
            adapter_of(module).save_archive(temporary)
            if provenance := _PROVENANCE.get(unwrap_model(module)):
                add_provenance(temporary, provenance)
        except Exception as error:
            if _is_disk_error(error, temporary):
                raise
            fix = "" if isinstance(error, OSError) else ": give the model's classes a get_config()"
            LOG.warning("no .keras file is written (%s)%s", describe_error(error), fix)
            temporary.write_bytes(b"")  # an empty file does not replace `path`
            return False
    return True


def add_provenance(path: Path, provenance: str) -> None:
    """Put a provenance, as JSON, into a file of Keras: into the metadata of an archive, or an HDF5 file's attributes.

    Keras ignores both. It would take a further member of the archive for assets, and unpack everything to load it.
    """
    if path.suffix == ".keras":
        with zipfile.ZipFile(path, "a") as archive:
            metadata = json.loads(archive.read(KERAS_METADATA)) | {PROVENANCE_KEY: json.loads(provenance)}
            # zipfile cannot replace a member. Dropping the old one from the index spares a copy of the weights.
            archive.filelist.remove(archive.NameToInfo.pop(KERAS_METADATA))
            archive.writestr(zipfile.ZipInfo(KERAS_METADATA), json.dumps(metadata))
    else:
        with h5py.File(path, "r+") as file:
            file.attrs[PROVENANCE_KEY] = provenance


def _is_disk_error(error: Exception, path: Path) -> bool:
    """Whether the disk of `path` is full or has failed. A layer may raise other OSErrors, for its assets."""
    if not isinstance(error, OSError):
        return False
    if error.filename is not None and path.name not in str(error.filename):
        return False
    return is_disk_full(error) or error.errno == errno.EFBIG or find_io_error(error) is not None


@contextmanager
def _catch_disk_errors() -> Iterator[None]:
    """Raise an OSError where safetensors and torch report a full disk in other ways."""
    try:
        yield
    except (SafetensorError, RuntimeError) as error:
        cause = error.__context__
        raise cause if isinstance(cause, OSError) else OSError(str(error).partition("\n")[0]) from error


def copy_state_dict(module: nn.Module, borrows: bool = False, keeps_shards: bool = False) -> dict[str, Any]:
    """The module's state_dict on the CPU, with every tensor in memory of its own; tied tensors remain tied.

    Parameters that are views of one large tensor would otherwise each be saved with all of it. Names are those of the
    model without torch.compile. The checksums of tensors that `select_saved_tensors` leaves out are in the metadata.
    Entries that are no tensors become plain values if the model takes such, and the metadata has them encoded.
    With `borrows`, large tensors only seem to have memory of their own, and change with the module's.
    With `keeps_shards`, sharded parameters stay as they are; otherwise they raise OptionsError.
    """
    if has_shards(module) and not keeps_shards:
        refuse(WHOLE_WEIGHTS, user="a callback that saves the model")
    original = read_state_dict(module)
    untrained = _UNTRAINED.get(module, {})
    state: OrderedDict[str, Any] = OrderedDict()
    omitted = {}
    borrowed: set[int] = set()
    copies: dict[tuple[object, ...], Tensor] = {}
    for name, value in original.items():
        if name in untrained and compute_checksum(value) == untrained[name]:
            omitted[name] = untrained[name]
        elif isinstance(value, Tensor) and not is_sharded(value):
            key = memory_key(name, value)
            if key not in copies and borrows and _can_borrow(value) and value.data_ptr() not in borrowed:
                borrowed.add(value.data_ptr())
                copies[key] = from_dlpack(view_bytes(value.detach())).view(value.dtype).view(value.shape)
            elif key not in copies:
                copy = value.detach().to("cpu", copy=True)
                copies[key] = copy.contiguous() if copy.layout is torch.strided else copy
            state[name] = copies[key]
        else:
            state[name] = value
    metadata = get_metadata(original)
    if extra := _encode_extra_state(state, read_attributes(module, for_file=True)):
        metadata[EXTRA_KEY] = extra
    if converted := extra.get("converted"):
        state.update(_pickle_needed_entries(module, {name: state[name] for name in converted}))
    if provenance := _PROVENANCE.get(unwrap_model(module)):
        if new_buffers := list_new_buffers(module):
            provenance = json.dumps(json.loads(provenance) | {NEW_BUFFERS_KEY: new_buffers})
        metadata[PROVENANCE_KEY] = {"json": provenance}
    set_metadata(state, metadata | ({OMITTED_KEY: omitted} if omitted else {}))
    return state


def _encode_extra_state(state: dict[str, Any], attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the entries that are no tensors by plain copies; returns the metadata from which they are restored.

    The metadata also have the model's `attributes`, which `load_state_dict` would refuse as entries.
    """
    encoder = Encoder()
    nodes = {name: encoder.encode(value) for name, value in state.items() if not isinstance(value, Tensor)}
    converted = [name for name in nodes if not is_plain(state[name])]
    for name, node in nodes.items():
        if name in converted:
            state[name] = Decoder(encoder.tensors, gives_plain=True).decode(node)
        else:
            state[name] = deepcopy(map_tensors(state[name], lambda tensor: tensor.detach().to("cpu", copy=True)))
    nodes |= {name: encoder.encode(value) for name, value in attributes.items()}
    for kind in sorted(encoder.omitted):
        warn_once(
            f"not all files of weights can hold the {kind} in the model's state_dict, so a model that loads them keeps "
            "its own: to save it, convert it to dense tensors, arrays or plain values"
        )
    return store_nodes(nodes, encoder.tensors) | {"converted": converted} if nodes else {}


def _can_borrow(value: Tensor) -> bool:
    if type(value) is not Tensor or value.layout is not torch.strided or not value.is_floating_point():
        return False
    return value.is_cpu and value.is_contiguous() and value.nbytes >= _LARGE_BYTES


def safetensors_metadata(state: Mapping[str, Any]) -> dict[str, str]:
    """The metadata of the safetensors file for a result of `copy_state_dict`."""
    entries = get_metadata(state)
    metadata = {"format": "pt"}
    if OMITTED_KEY in entries:
        metadata[OMITTED_KEY] = json.dumps(entries[OMITTED_KEY])
    for key in (PROVENANCE_KEY, EXTRA_KEY):
        if key in entries:
            metadata[key] = entries[key]["json"]
    return metadata


def drop_tied_tensors(state: Mapping[str, Any], is_alphabetical: bool = True) -> dict[str, Tensor]:
    """Each tensor once, under the first of its names: in alphabetical order, as in safetensors, or in the model's.

    Of other entries, only the tensors that the metadata refers to are included.
    """
    names: dict[int, str] = {}
    for name in sorted(state) if is_alphabetical else state:
        if isinstance(state[name], Tensor):
            names.setdefault(id(state[name]), name)
    tensors = {key: part for name in names.values() for key, part in split_for_safetensors(name, state[name]).items()}
    return {**tensors, **get_metadata(state).get(EXTRA_KEY, {}).get("tensors", {})}


class _TypedEncoder(Encoder):
    """Encodes values for a comparison in which a named tuple, for example, differs from a plain tuple."""

    def encode(self, value: Any, parents: tuple[int, ...] = ()) -> Any:
        return [type(value).__name__, super().encode(value, parents)]


class _EmptyBytes:
    """Stands for b"" in a pickle. pickle itself would write a call that `weights_only=True` refuses."""

    def __reduce__(self) -> tuple[Any, ...]:
        return codecs.encode, ("", "latin1")


def _pickle_needed_entries(module: nn.Module, plain: Mapping[str, Any]) -> dict[str, PickledEntry]:
    """Pickle the entries of the `state_dict` that `load_state_dict` does not restore from their `plain` forms.

    An entry is left out if it cannot be pickled, or if no other program could load its pickle.
    """
    state = read_state_dict(module)
    loaded = _load_into_copy(module, plain)
    entries = {}
    for name in plain:
        if loaded.get(name) != _TypedEncoder().encode(state[name]):
            with suppress(pickle.PicklingError, AttributeError, TypeError):  # a lambda, or a local class
                content = pickle.dumps(to_device(state[name], "cpu"))
                if b"_nnlo_" not in content:  # no other program can import the classes of a model file by this name
                    entries[name] = PickledEntry(content, is_trusted=True)
    return entries


def _unpickle_entries(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """The state for a .pt file: with the objects themselves, so that a user can allow their classes in `torch.load`.

    An entry stays pickled if `weights_only=True` refuses it whatever is allowed, since nnlo could not read the file.
    """
    result: Any = copy(state)
    for name, entry in state.items():
        if isinstance(entry, PickledEntry) and entry.is_trusted:
            with suppress(Exception), isolated_rng(0):
                value = pickle.loads(entry.content)
                file = io.BytesIO()
                torch.save(value, file)
                read_with_placeholders(file)
                result[name] = value
        else:
            result[name] = _replace_empty_bytes(entry)
    return cast(Mapping[str, Any], result)


def _replace_empty_bytes(value: Any) -> Any:
    """A plain value with an `_EmptyBytes` for each b"" in it."""
    if type(value) in (dict, OrderedDict, Counter):
        replaced = type(value)(dict(map(_replace_empty_bytes, value.items())))
        if type(value) is OrderedDict:
            vars(replaced).update(vars(value))  # a nested state_dict has its versions there
        return replaced
    if type(value) in (list, tuple, set):
        return type(value)(map(_replace_empty_bytes, value))
    return _EmptyBytes() if type(value) is bytes and not value else value


def _load_into_copy(module: nn.Module, entries: Mapping[str, Any]) -> Mapping[str, Any]:
    """The encoded entries that a copy without weights has after it has loaded `entries`; empty if that fails."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"), isolated_rng(0):
        tensors = named_tensors(module).values()
        trial = deepcopy(module, {id(tensor): with_data(tensor, tensor.detach().to("meta")) for tensor in tensors})
        state = read_state_dict(trial)
        state.update(deepcopy(entries))
        load_state_dict(trial, state)
        loaded = read_state_dict(trial)
        return {name: _TypedEncoder().encode(loaded[name]) for name in entries if name in loaded}
    return {}
