"""Keeps trials apart that share objects of the user's, such as a callback, a pretrained backbone or the data."""

from __future__ import annotations

import copy
import inspect
import math
import sys
import weakref
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset, default_collate

from nnlo.adapter import adapter_of, is_keras, keras_adapter
from nnlo.errors import OptionsError
from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.settings import list_settings
from nnlo.model.inspect.walker import SCALARS, is_holder, walk
from nnlo.tensors.named import as_bytes
from nnlo.tensors.structure import is_array

#: The most bytes of the data's arrays that are copied, since the data may fill the memory.
_MOST_DATA_BYTES = 256 << 20
#: An array of up to this many bytes is always copied. Of an array without a copy, as many elements are compared.
_SMALL_ARRAY = 4096
#: Of a longer list or dict in the data, the items are put back, but not their own state.
_MOST_DATA_ITEMS = 50_000


class SharedObjects:
    """Saves what trials share before each trial, and restores it afterwards.

    The modules that `functions` refer to are saved before a model is built, which may freeze or replace layers.
    """

    def __init__(self, functions: Iterable[Any]) -> None:
        self._modules = _find_modules(functions)
        self._name_counts = keras_adapter().count_names() if _has_keras() else {}
        self._rewinds_layers = False
        self._undo = ExitStack()
        self._names = ExitStack()

    def note_outputs(self, model: nn.Module) -> None:
        """Have layers keep their names too if a Keras model has several outputs, after which its metrics are named."""
        self._rewinds_layers = len(getattr(adapter_of(model).model, "output_names", None) or ()) > 1

    def begin_trial(self) -> None:
        """Call this before a trial's model is built. Keras then names its metrics as in every trial."""
        self.restore()
        self.save(self._modules)
        if _has_keras():
            counts = self._name_counts if self._rewinds_layers else keras_adapter().count_names()
            self._names.enter_context(keras_adapter().rewind_names(counts))

    def save(self, objects: Iterable[Any], constants: Iterable[Any] = ()) -> None:
        """Have `restore` bring back the present state of further objects; the arguments are those of `ObjectState`."""
        others = []
        for item in objects:
            if is_keras(item, "Layer") and isinstance(item, nn.Module):
                self._undo.callback(keras_adapter().save_layer(item))
            else:
                others.append(item)
        self._undo.callback(ObjectState(others, constants).restore)

    def restore(self) -> None:
        """Undo what the last trial has changed, and drop all references to its model."""
        self._undo.close()
        self._names.close()

    def keep_changes(self) -> None:
        """Have `restore` leave the objects as they are now."""
        self._undo.pop_all()


class DataState(ObjectState):
    """The user's datasets and loaders as they were given, which `set_epoch` or the reading of samples may change."""

    def __init__(self, sources: Iterable[Any]) -> None:
        self._spare_bytes = _MOST_DATA_BYTES
        self._uncopied: list[tuple[Any, bytes]] = []
        changing = [source for source in sources if isinstance(source, DataLoader) or is_holder(source)]
        constants = [tensor for source in changing for tensor in _list_indexed_tensors(source)]
        super().__init__(changing, constants, _MOST_DATA_ITEMS)

    def check(self) -> None:
        """Raise OptionsError if an array has changed that `restore` cannot bring back."""
        for array, elements in self._uncopied:
            if _pick_elements(array) != elements:
                raise OptionsError(
                    f"an earlier trial has changed an array of the data in place, of shape {tuple(array.shape)}, which "
                    "is too large to be reset: have the dataset change a copy, or fill the array before the search"
                )

    def _is_state(self, value: Any) -> bool:
        return isinstance(value, Dataset) or super()._is_state(value)

    def _list_parts(self, path: str, value: Any) -> dict[Any, Any]:
        if isinstance(value, partial):
            return {"func": value.func, "args": value.args, "keywords": value.keywords}
        if inspect.ismethod(value):
            return {"__self__": value.__self__}
        return {key: part for key, part in super()._list_parts(path, value).items() if type(part) not in SCALARS}

    def _save(self, value: Any) -> None:
        if _is_writable_array(value) and value.nbytes > _SMALL_ARRAY:
            if value.nbytes > self._spare_bytes:
                self._uncopied.append((value, _pick_elements(value)))
                return
            self._spare_bytes -= value.nbytes
        super()._save(value)


def _is_writable_array(value: Any) -> bool:
    if isinstance(value, Tensor):
        is_special = value.is_nested or value.is_meta or isinstance(value, nn.Parameter)
        return value.layout is torch.strided and not is_special
    return type(value) is np.ndarray and is_array(value) and value.flags.writeable


def _list_indexed_tensors(source: Any) -> tuple[Tensor, ...]:
    """The tensors of a `TensorDataset` that no code of the user's gets, since its batches are copies of their rows."""
    if isinstance(source, DataLoader) and source.collate_fn is default_collate:
        source = source.dataset
    while type(source) is Subset:
        source = source.dataset
    return source.tensors if type(source) is TensorDataset else ()


def _pick_elements(array: Any) -> bytes:
    """Some elements from all over an array. They lie in a few runs, so that little of a mapped file is read."""
    count = math.prod(array.shape)
    run = min(count, 64)
    starts = np.linspace(0, count - run, _SMALL_ARRAY // run, dtype=np.int64)
    picked = array[np.unravel_index((starts[:, None] + np.arange(run)).ravel(), array.shape)]
    return bytes((as_bytes(picked).numpy() if isinstance(picked, Tensor) else picked).tobytes())


def _find_modules(functions: Iterable[Any]) -> list[nn.Module]:
    """The modules that functions refer to by their arguments, closures and global variables."""
    found = {id(member.value): member.value for member in walk(dict(enumerate(functions)), _list_outside_modules)}
    return [value for value in found.values() if isinstance(value, nn.Module)]


def _has_keras() -> bool:
    return getattr(sys.modules.get("keras"), "__version__", "").startswith("3.")


def _list_outside_modules(path: str, value: Any) -> dict[Any, Any]:
    return {} if isinstance(value, nn.Module) or is_keras(value, "KerasSaveable") else list_settings(path, value)


class ModelParts:
    """Knows the layers and tensors of a model without keeping them alive, to find those that another model has too."""

    def __init__(self, module: nn.Module) -> None:
        self._references = [weakref.ref(_identify(part)) for part in _list_parts(adapter_of(module).model)]

    def find_shared(self, module: nn.Module) -> list[Any]:
        """The layers and tensors of `module` that the first model has had."""
        alive = [reference() for reference in self._references]
        known = set(map(id, alive))
        return [part for part in _list_parts(adapter_of(module).model) if id(_identify(part)) in known]


def separate_model(module: nn.Module, shared: Sequence[Any]) -> Any:
    """The user's model in `module`, with copies in place of the `shared` layers and tensors."""
    adapter = adapter_of(module)
    model = adapter.unwrap()
    if not shared:
        return model
    if adapter.is_keras:
        return keras_adapter().copy_model(model)
    within = [part for owner in shared if isinstance(owner, nn.Module) for part in _list_parts(owner)]
    shared_ids = set(map(id, [*shared, *within]))
    own = {id(part): part for part in _list_parts(model) if id(part) not in shared_ids}
    memo: dict[int, Any] = {}
    for owner in model.modules():  # deepcopy refuses computed tensors, such as the weight of weight_norm
        computed = [value for value in vars(owner).values() if isinstance(value, Tensor) and not value.is_leaf]
        memo |= {id(tensor): tensor.detach().clone() for tensor in computed}
    if id(model) not in own:
        return copy.deepcopy(model, memo)
    memo |= own  # the model's own layers remain the same objects, since hooks may refer to them
    attributes = [(part, copy.deepcopy(vars(part), memo)) for part in own.values() if isinstance(part, nn.Module)]
    for owner, values in attributes:
        vars(owner).update(values)
    return model


def _list_parts(model: nn.Module) -> list[Any]:
    return [*model.modules(), *model.parameters(), *model.buffers()]


def _identify(part: Any) -> Any:
    """Different tensors may have the same memory, as after `nn.Embedding.from_pretrained`."""
    has_memory = isinstance(part, Tensor) and not is_lazy(part) and part.layout is torch.strided
    return part.untyped_storage() if has_memory else part
