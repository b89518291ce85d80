"""The entries of a `state_dict` that are no tensors, in forms whose loading runs no code.

A value is encoded as a node of JSON: a number, a text, null, or [kind, content]. Tensors and arrays lie beside the
JSON. Classes and functions are never looked up by name: they come from the entry that the loading model has itself.
"""

from __future__ import annotations

import copy
import json
from collections import Counter, OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.tensors.named import DTYPES, named_tensors, view_bytes

#: In the metadata of a weights file: the encoded entries.
EXTRA_KEY = "nnlo.extra"
#: Ends the name of a tensor that was on a device, if the encoder marks these.
DEVICE_MARK = ".device"
#: The tensor that holds the JSON if that has more than `_MOST_CHARACTERS`.
_NODES_TENSOR = f"{EXTRA_KEY}.json"
#: safetensors limits its header to 100 MB, and escaping may double the JSON there.
_MOST_CHARACTERS = 45_000_000
_JSON_TYPES = (type(None), bool, int, float, str)
_COLLECTIONS = {"list": list, "tuple": tuple, "set": set}


def is_plain(value: Any) -> bool:
    """Whether `torch.load(weights_only=True)` reads the value."""
    if type(value) in (dict, OrderedDict, Counter):
        return all(map(is_plain, value.items()))
    if type(value) in (list, tuple, set, torch.Size):
        return all(map(is_plain, value))
    return type(value) in (*_JSON_TYPES, bytes, complex, torch.dtype, torch.device, Tensor, torch.nn.Parameter)


def store_nodes(nodes: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """The metadata of a weights file for an `Encoder`'s nodes and tensors, under the keys "json" and "tensors"."""
    text = json.dumps(nodes)
    if len(text) <= _MOST_CHARACTERS:
        return {"json": text, "tensors": tensors}
    content = torch.frombuffer(bytearray(text, "ascii"), dtype=torch.uint8)
    return {"json": "{}", "tensors": {**tensors, _NODES_TENSOR: content}}


def read_nodes(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """The nodes in a result of `store_nodes`; none for empty metadata."""
    content = metadata.get("tensors", {}).get(_NODES_TENSOR)
    return dict(json.loads(metadata.get("json", "{}") if content is None else content.numpy().tobytes()))


@dataclass
class Encoder:
    """Encodes values.

    Attributes:
        tensors: The bytes of their tensors and arrays, by the names that the nodes have for them.
        omitted: The classes of the objects that cannot be encoded, apart from functions and classes.
        marks_devices: Whether the names of tensors tell which were on a device.
    """

    tensors: dict[str, Tensor] = field(default_factory=dict)
    omitted: set[str] = field(default_factory=set)
    marks_devices: bool = False

    def encode(self, value: Any, parents: tuple[int, ...] = ()) -> Any:
        """The node of a value; `parents` are the ids of the containers that it lies in."""
        if type(value) in _JSON_TYPES:
            return value
        if isinstance(value, torch.nn.Module) and named_tensors(value):
            self.omitted.add(type(value).__name__)
        if callable(value) or isinstance(value, ModuleType) or id(value) in parents:
            return ["own", getattr(value, "__name__", type(value).__name__)]
        parents = (*parents, id(value))
        for kind, collection in _COLLECTIONS.items():
            if isinstance(value, collection):
                return [kind, [self.encode(item, parents) for item in value]]
        match value:
            case Mapping():
                return ["dict", [[self.encode(part, parents) for part in item] for item in value.items()]]
            case Tensor(layout=torch.strided, is_quantized=False):
                content = view_bytes(value.detach().resolve_conj())
                mark = DEVICE_MARK if self.marks_devices and not content.is_cpu else ""
                name = f"{EXTRA_KEY}.{len(self.tensors)}{mark}"
                self.tensors[name] = content.to("cpu", copy=True)
                return ["tensor", [name, str(value.dtype), list(value.shape)]]
            case np.ndarray() if value.dtype.kind in "biufc":
                return ["array", self.encode(torch.from_numpy(value.astype(value.dtype.newbyteorder("="))))]
            case np.ndarray() if value.dtype.kind in "USO":
                return ["array", self.encode(value.tolist(), parents)]
            case np.generic() if type(value.item()) in (*_JSON_TYPES, complex):
                return ["scalar", [self.encode(value.item()), value.dtype.str]]
            case Enum():
                return ["enum", value.name]
            case bytes():
                return ["bytes", value.hex()]
            case complex():
                return ["complex", str(value)]
            case Path():
                return ["path", str(value)]
            case torch.dtype() | torch.device():
                return [type(value).__name__, str(value)]
        allocator: object = type(value).__new__
        has_only_attributes = allocator in (object.__new__, SimpleNamespace.__new__)
        if has_only_attributes and hasattr(value, "__dict__"):
            return ["object", [self.encode(vars(value), parents), type(value).__name__]]
        self.omitted.add(type(value).__name__)
        return ["own", type(value).__name__]


@dataclass
class Decoder:
    """Decodes the nodes of an `Encoder`, given its `tensors`.

    With `gives_plain`, it gives tensors for arrays, dicts for objects and names for functions, as `is_plain` asks.
    """

    tensors: Mapping[str, Tensor]
    gives_plain: bool = False

    def decode(self, node: Any, own: Any = None) -> Any:
        """The value of a node; `own` is the model's value in that place. Raises ValueError if that lacks a class."""
        if not isinstance(node, list):
            return node
        kind, content = node
        if kind in _COLLECTIONS:
            owns = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
            items = [self.decode(item, owns.get(index)) for index, item in enumerate(content)]
            make = torch.Size if isinstance(own, torch.Size) else getattr(own, "_make", _COLLECTIONS[kind])
            return make(items)
        match kind:
            case "dict":
                return self._decode_dict(content, own if isinstance(own, Mapping) else {})
            case "tensor":
                name, dtype, shape = content
                return self.tensors[name].clone().view(DTYPES[dtype]).view(shape)
            case "bytes":
                return bytes.fromhex(content)
            case "complex":
                return complex(content)
            case "dtype":
                return DTYPES[content]
            case "device":
                return torch.device(content)
        if self.gives_plain:
            return self.decode(content[0] if kind in ("scalar", "object") else content)
        match kind, content:
            case "array", node:
                return np.asarray(self.decode(node))
            case "scalar", [node, dtype]:
                return np.array(self.decode(node), dtype)[()]
            case "path", text:
                return Path(text)
            case "enum", name if isinstance(own, Enum):
                return type(own)[name]
            case "object", [node, name] if type(own).__name__ == name:
                result = copy.copy(own)
                vars(result).update(self.decode(node, vars(own)))
                return result
            case "own", _ if own is not None:
                return own
        name = content[1] if kind == "object" else content
        raise ValueError(f"the file has {name}, the model {type(own).__name__}")

    def _decode_dict(self, items: list[Any], own: Mapping[Any, Any]) -> Mapping[Any, Any]:
        own_keys = {repr(Encoder().encode(key)): key for key in own}
        result = copy.copy(own) if isinstance(own, dict) else {}
        result.clear()
        for key_node, node in items:
            key = self.decode(key_node, own_keys.get(repr(key_node)))
            result[key] = self.decode(node, own.get(key))
        return result
