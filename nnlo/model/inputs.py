"""Passes a batch of any structure to a model: which part of it are the labels, and how `forward` gets the rest."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from nnlo.errors import OptionsError
from nnlo.tensors.structure import LABEL_NAMES, Inputs, find_label_key, get_entry, is_dense
from nnlo.torch_compat import COMPILED_MODULE


class _Signature(NamedTuple):
    """The parameters of a `forward`: all names, those that can be given by position, and those without a default.

    `switches` are the parameters whose default is a bool or a text.
    """

    names: tuple[str, ...]
    positional: tuple[str, ...]
    required: tuple[str, ...]
    has_varargs: bool
    has_keywords: bool
    switches: tuple[str, ...] = ()

    @property
    def takes_one_argument(self) -> bool:
        return len(self.positional) == 1 and not self.has_varargs


_signatures: WeakKeyDictionary[nn.Module, _Signature] = WeakKeyDictionary()
#: The modules that have been seen to take the one tensor of a dict, and not the dict.
_tensor_takers: WeakSet[nn.Module] = WeakSet()


def _signature_of(module: nn.Module) -> _Signature:
    if module not in _signatures:
        found = _list_parameters(getattr(module, COMPILED_MODULE, module).forward)
        named = [each for each in found if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
        _signatures[module] = _Signature(
            tuple(each.name for each in named),
            tuple(each.name for each in named if each.kind is not each.KEYWORD_ONLY),
            tuple(each.name for each in named if each.default is each.empty),
            any(each.kind is each.VAR_POSITIONAL for each in found),
            any(each.kind is each.VAR_KEYWORD for each in found),
            tuple(each.name for each in named if isinstance(each.default, (bool, str))),
        )
    return _signatures[module]


def _list_parameters(function: Any) -> list[inspect.Parameter]:
    parameter = inspect.Parameter
    with suppress(ValueError):
        return list(inspect.signature(function).parameters.values())
    if not hasattr(function, "schema"):  # which TorchScript has
        return [parameter("args", parameter.VAR_POSITIONAL), parameter("kwargs", parameter.VAR_KEYWORD)]
    return [
        parameter(
            each.name if each.name.isidentifier() else f"input_{position}",
            parameter.KEYWORD_ONLY if each.kwarg_only else parameter.POSITIONAL_OR_KEYWORD,
            default=each.default_value if each.has_default_value() else parameter.empty,
        )
        for position, each in enumerate(function.schema.arguments[1:])
    ]


def forward(module: nn.Module, x: Any, keywords: Mapping[str, Any] = {}) -> Any:
    """The module's output. A list or tuple is its positional arguments, and a mapping its keywords.

    A `forward` that has one parameter, or whose only required one is no key, gets the container itself; if it fails
    without reading a mapping, it gets the one tensor of the mapping that is no label. It gets `keywords` in any case.
    """
    if isinstance(x, Tensor):
        return module(x, **keywords)
    signature = _signature_of(module)
    if isinstance(x, Mapping):
        if len(signature.required) == 1 and not any(name in x for name in signature.names):
            return _call_with_container(module, x, keywords)
        return module(**_match_keys(signature, x), **keywords)
    fields = getattr(x, "_fields", ())
    is_arguments = type(x) in (list, tuple, Inputs) or (fields and fields == signature.positional[: len(fields)])
    if is_arguments and (len(x) == 1 or not signature.takes_one_argument):
        return module(*x, **keywords)
    if not fields or isinstance(x, PackedSequence) or not signature.required:
        return module(x, **keywords)
    if len(signature.required) > 1:
        return module(**_match_keys(signature, x._asdict()), **keywords)
    return _call_with_container(module, x, keywords)


def are_arguments_of(module: nn.Module, x: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Whether a call of the module with these arguments is the call that `forward` makes for `x`."""
    signature = _signature_of(module)
    places = {name: position for position, name in enumerate(signature.positional)}
    given = dict(enumerate(args)) | {places.get(name, name): value for name, value in kwargs.items()}
    forms: list[dict[Any, Any]] = [{0: x}]
    if isinstance(x, (list, tuple)):
        forms.append(dict(enumerate(x)))
    elif isinstance(x, Mapping):
        with suppress(OptionsError):
            forms.append({places.get(name, name): value for name, value in _match_keys(signature, x).items()})
    return any(_is_same(given, form) for form in forms)


def _is_same(first: Any, second: Any) -> bool:
    """Whether two structures hold the same objects. A view that changes nothing counts as its tensor."""
    if first is second:
        return True
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        return first.keys() == second.keys() and all(_is_same(first[key], second[key]) for key in first)
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        return len(first) == len(second) and all(map(_is_same, first, second))
    if not (is_dense(first) and is_dense(second)):
        return False
    with suppress(RuntimeError):  # the tensors within torch.func's transforms have no memory of their own
        return len({(each.data_ptr(), each.dtype, each.shape, each.stride()) for each in (first, second)}) == 1
    return False


class _WatchedMapping(Mapping[str, Any]):
    """Notes whether a model uses its argument as a mapping, or asks for the fields of a named tuple."""

    is_read = False

    def __init__(self, entries: Mapping[str, Any]) -> None:
        self._entries = entries

    def __getitem__(self, key: str) -> Any:
        self.is_read |= isinstance(key, str)
        return self._entries[key]

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._entries, name)
        self.is_read |= not hasattr(Tensor, name)
        return attribute

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


def _call_with_container(module: nn.Module, x: Any, keywords: Mapping[str, Any]) -> Any:
    """Call a `forward` whose parameter may be a mapping or named tuple, or else a tensor: only a call tells which."""
    original = getattr(module, COMPILED_MODULE, module)
    entries = x if isinstance(x, Mapping) else x._asdict()
    keys = list_input_keys(entries)
    if original not in _tensor_takers or len(keys) != 1:
        try:
            return module(x, **keywords)
        except Exception as error:
            watched = _WatchedMapping(x)
            with suppress(Exception):
                original(watched, **keywords)
            if watched.is_read or not keys:
                raise
            signature = _signature_of(module)
            if set(keys) & set(signature.names[1:]):
                return module(**_match_keys(signature, entries), **keywords)
            if len(keys) > 1:
                raise _choice_error(f"forward() takes no {type(x).__name__} ({type(error).__name__})", keys) from error
    output = module(entries[keys[0]], **keywords)
    _tensor_takers.add(original)
    return output


def list_input_keys(x: Mapping[str, Any]) -> list[str]:
    """The keys of the tensors and the lists of tensors in a mapping, without the key of its labels."""
    label_key = find_label_key(x)
    return [key for key, value in x.items() if _holds_tensors(value) and key != label_key]


def _holds_tensors(value: Any) -> bool:
    return any(map(_holds_tensors, value)) if isinstance(value, (list, tuple)) else isinstance(value, Tensor)


def _match_keys(signature: _Signature, x: Mapping[str, Any]) -> Mapping[str, Any]:
    """The keywords for `forward`. One tensor that is left over goes to one required parameter that is left over.

    Raises:
        OptionsError: If further tensors are left over, and parameters that could be meant for them.
    """
    missing = [name for name in signature.required if name not in x and name not in LABEL_NAMES]
    if signature.has_keywords and not missing:
        return x
    matched = {key: value for key, value in x.items() if key in signature.names}
    spare = [key for key in list_input_keys(x) if key not in matched]
    if len(spare) == len(missing) == 1:
        return {**matched, missing[0]: x[spare[0]]}
    if spare and (signature.has_varargs or set(signature.names) - {*matched, *signature.switches, *LABEL_NAMES}):
        raise _choice_error(f"forward() takes {', '.join(signature.names) or 'no names'}", list_input_keys(x))
    return matched


def _choice_error(fault: str, keys: Sequence[str]) -> OptionsError:
    return OptionsError(
        f"the samples have {', '.join(map(str, keys))}, and {fault}: name its inputs in their order, as in "
        f"features_name={keys[0]!r}, and any labels by labels_name; or give a step(model, batch)"
    )


def count_required_inputs(module: nn.Module) -> int:
    """The number of arguments without which `forward` cannot be called."""
    return len(_signature_of(module).required)


def name_array_parameter(module: nn.Module, position: int) -> str:
    """The parameter of `forward` that would get an array at this position; "" if there is none."""
    signature = _signature_of(module)
    if position >= len(signature.positional):
        return "*args" if signature.has_varargs else ""
    name = signature.positional[position]
    return "" if name in signature.switches else name


def list_label_keywords(module: nn.Module, x: Any) -> list[str]:
    """The keywords by which `forward` could get labels, besides the inputs `x`."""
    signature = _signature_of(module)
    names = [name for name in LABEL_NAMES if name in signature.names]
    if signature.has_keywords and not names:
        names = [LABEL_NAMES[0]]
    return [name for name in names if not (isinstance(x, Mapping) and name in x)]


def split_labels(module: nn.Module, batch: Any) -> tuple[Any, Any]:
    """What `forward` gets of a batch, and its labels, which are None if it has none.

    The labels of a tuple are its last item, unless `forward` requires that too. Those of a mapping or another object
    have one of `LABEL_NAMES`; `forward` gets them as well if it can take them.
    """
    if isinstance(batch, Tensor):
        return batch, None
    signature = _signature_of(module)
    if type(batch) in (list, tuple):
        if len(batch) == 1:
            return batch[0], None
        is_nested_pair = len(batch) == 2 and (type(batch[0]) in (list, tuple, Inputs) or isinstance(batch[0], Mapping))
        if len(signature.required) >= len(batch) and not is_nested_pair:
            return batch, None
        return batch[0] if len(batch) == 2 else batch[:-1], batch[-1]
    name = find_label_key(batch)
    if name is None:
        return batch, None
    labels = get_entry(batch, name)
    if isinstance(batch, tuple) and not signature.takes_one_argument:
        batch = batch._asdict()  # type: ignore[attr-defined]
    if not isinstance(batch, Mapping) or name in signature.names or signature.has_keywords:
        return batch, labels
    inputs = {key: value for key, value in batch.items() if key != name}
    if any(key in signature.names for key in inputs):
        return inputs, labels
    return batch, labels


def match_input_names(module: nn.Module, members: Sequence[str], has_step: bool = False) -> tuple[str, ...]:
    """The keywords under which the members of a group go to `forward`; none if they go by position.

    Raises:
        OptionsError: if only some have the names of its parameters, and one of these would go to another parameter.
            With `has_step`, a step of the user's decides where they go.
    """
    signature = _signature_of(module)
    misplaced = [
        name
        for position, name in enumerate(members)
        if name in signature.names and signature.positional[position : position + 1] != (name,)
    ]
    takes_only_keywords = signature.has_keywords and not (signature.positional or signature.has_varargs)
    if not members or not (misplaced or takes_only_keywords):
        return ()
    if set(signature.required) <= set(members) and (signature.has_keywords or set(members) <= set(signature.names)):
        return tuple(members)
    if has_step:
        return ()
    raise OptionsError(
        f"the features are {', '.join(members)}, and forward() takes {', '.join(signature.names)}: in this order it "
        "would get them under the wrong names, so give all of them the names of its parameters"
    )


def as_positional(module: nn.Module, x: Any) -> list[Tensor] | None:
    """The inputs as the positional arguments of `forward`, all tensors; None if they cannot be given so."""
    if isinstance(x, Mapping):
        signature = _signature_of(module)
        with suppress(OptionsError):
            x = _match_keys(signature, x)
        names = signature.positional[: len(x)]
        if not x or set(names) != set(x):
            return None
        x = [x[name] for name in names]
    arguments = list(x) if type(x) in (list, tuple, Inputs) else [x]
    return arguments if all(isinstance(argument, Tensor) for argument in arguments) else None


def name_arguments(module: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a call of `forward` by name, in the order of its parameters. Those of *args are "input_N"."""
    signature = _signature_of(module)
    by_position = {_name_position(signature, position): value for position, value in enumerate(args)}
    return by_position | {name: kwargs[name] for name in signature.names if name in kwargs} | dict(kwargs)


def spread_arguments(
    module: nn.Module, arguments: Mapping[str, Any], into_varargs: bool = True
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The inverse of `name_arguments`: as many positional arguments as possible, and the keywords."""
    signature = _signature_of(module)
    most = len(arguments) if into_varargs and signature.has_varargs else len(signature.positional)
    keywords = dict(arguments)
    args: list[Any] = []
    while len(args) < most and (name := _name_position(signature, len(args))) in keywords:
        args.append(keywords.pop(name))
    return tuple(args), keywords


def _name_position(signature: _Signature, position: int) -> str:
    return signature.positional[position] if position < len(signature.positional) else f"input_{position}"


def list_optional_labels(module: nn.Module, arguments: Mapping[str, Any]) -> list[str]:
    """Those of `LABEL_NAMES` that are among the named `arguments`, although `forward` does not require them."""
    return [name for name in LABEL_NAMES if name in arguments and name not in _signature_of(module).required]
