"""Implements `Run.save` and `Run.load`, which write and read a model's full weights, even if it is sharded."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from nnlo.checkpoint.shards import copy_overlap
from nnlo.combinations import ENDED_GROUP, refuse
from nnlo.comm.torch_group import count_group_ranks
from nnlo.errors import OptionsError
from nnlo.loop.distributed.models import unwrap
from nnlo.model.weight_files import load_weights
from nnlo.storage.io.atomic import atomic_write
from nnlo.storage.io.weights import copy_state_dict, drop_tied_tensors, safetensors_metadata, write_object, write_pt
from nnlo.storage.serialize import StoredTensor, encode_header, has_header_name, iterate_bytes, read_header
from nnlo.tensors.loading.hooks import run_load_hooks
from nnlo.tensors.module_state import read_state_dict
from nnlo.tensors.named import encode_unknown_dtypes, parse_encoded_name
from nnlo.tensors.sharded import has_shards, is_sharded
from nnlo.torch_compat import own_modules

_SAFETENSORS = ".safetensors"


@contextmanager
def _without_wrappers(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the model with all its DDP wrappers removed for now, so that no name gets a "module." prefix."""
    with ExitStack() as undo:
        for owner in list(model.modules()):
            for name, child in owner.named_children():
                if isinstance(child, DistributedDataParallel):
                    own_modules(owner)[name] = child.module
                    undo.callback(own_modules(owner).__setitem__, name, child)
        yield unwrap(model)


def save_weights(model: nn.Module, path: Path, writes: bool) -> None:
    """Save the model's full weights to `path`. All workers call this, and only one has `writes` set.

    Sharded tensors are all-gathered one at a time. Raises WriteError if the file cannot be written.
    """
    if not (writes or has_shards(model)):
        return
    if has_shards(model) and not count_group_ranks():
        refuse(ENDED_GROUP, path=path)
    with _without_wrappers(model) as bare:
        state = copy_state_dict(bare, borrows=True, keeps_shards=True)
    _save_state(state, path, writes)


def _save_state(state: dict[str, Any], path: Path, writes: bool) -> None:
    unique = encode_unknown_dtypes(drop_tied_tensors(state, is_alphabetical=False), has_header_name)
    tensors = dict(sorted(unique.items(), key=lambda item: -item[1].itemsize))  # so that all are aligned
    wholes = map(_gather, tensors.values())
    try:
        if writes:
            _write(path, state, tensors, wholes)
    finally:
        deque(wholes, maxlen=0)  # also after an error, since the others wait


def save_object(value: Any, path: Path, writes: bool) -> None:
    """As `save_weights`, for anything that `torch.save` takes. A .safetensors file takes only a dict of tensors."""
    if path.suffix == _SAFETENSORS:
        if not (isinstance(value, Mapping) and all(isinstance(item, Tensor) for item in value.values())):
            raise OptionsError(f"{path}: this format holds only a model or a dict of tensors: give a .pt file")
        _save_state(dict(value), path, writes)
        return
    if count_group_ranks():
        value = _gather_within(value)
    if writes:
        write_object(path, value)


def _gather_within(value: Any) -> Any:
    """Make the sharded tensors in nested dicts whole. All else stays the same object, which may refer to itself."""
    if is_sharded(value):
        return _gather(value).cpu()
    if not isinstance(value, dict):
        return value
    wholes = copy.copy(value)
    wholes.update({key: _gather_within(item) for key, item in value.items()})
    return wholes


def _gather(tensor: Any) -> Tensor:
    whole: Tensor = tensor.detach().to(tensor.device_mesh.device_type).full_tensor() if is_sharded(tensor) else tensor
    return whole


def _write(path: Path, state: dict[str, Any], tensors: Mapping[str, Tensor], wholes: Iterator[Tensor]) -> None:
    if path.suffix != _SAFETENSORS and not any(map(is_sharded, state.values())):
        write_pt(path, state)
        return
    with atomic_write(path) as temporary:
        with open(temporary, "wb") as file:
            file.write(encode_header(tensors, safetensors_metadata(state)))
            for pieces in map(iterate_bytes, wholes):
                file.writelines(pieces)
        if path.suffix != _SAFETENSORS:  # torch.save needs all tensors at once, which a mapped file gives it
            mapped = {id(tensors[name]): whole for name, whole in load_file(temporary).items()}
            state.update({name: mapped[id(value)] for name, value in state.items() if is_sharded(value)})
            write_pt(temporary, state)


def read_weights(model: nn.Module, path: Path) -> None:
    """Load the weights of a file into a model. For a sharded model, each worker reads only its own shards.

    Raises:
        OptionsError, DataError: If the file does not fit the model, or cannot be read.
    """
    read = _read_shards if has_shards(model) else load_weights
    with _without_wrappers(model) as bare:
        read(bare, path)


def _read_shards(model: nn.Module, path: Path) -> None:
    if path.suffix != _SAFETENSORS:
        raise OptionsError(
            f"{path}: a sharded model reads its parts from a {_SAFETENSORS} file: save the weights in that format"
        )
    state = read_state_dict(model)
    stored: dict[str, StoredTensor] = {}  # with the names and dtypes that the tensors had in the model's state
    for key, tensor in read_header(path)[0].items():
        name, dtype = parse_encoded_name(key)
        if name.endswith(".real_imag") and name not in state:
            name = name.removesuffix(".real_imag")
            dtype = tensor.dtype.to_complex()
        stored[name] = tensor if dtype is None else tensor.join_elements(dtype)

    found = {id(value) for name, value in state.items() if name in stored}  # tied weights are stored once
    _check_names(path, "the file has no", (name for name, value in state.items() if id(value) not in found))
    _check_names(path, "the model has no", (name for name in stored if name not in state))
    _check_names(path, "the shapes differ for", (name for name in stored if state[name].shape != stored[name].shape))
    if any(value.is_meta for value in state.values()):
        raise OptionsError("run.load(): the model is on the meta device: first call model.to_empty(device=run.device)")
    for name, tensor in stored.items():
        copy_overlap(state[name], tensor, [0] * len(tensor.shape))
    run_load_hooks(model)


def _check_names(path: Path, fault: str, names: Iterable[str]) -> None:
    for name in names:
        raise OptionsError(f"{path}: {fault} '{name}': give a file with the weights of this model")
