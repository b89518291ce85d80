"""Passes a batch of any structure to a model: which part of it are the labels, and how `forward` gets the rest."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.torch_compat import COMPILED_MODULE

#: The keys or attributes under which a batch has its labels, in the order of preference.
LABEL_NAMES = ("labels", "label", "targets", "target", "y")


class _Signature(NamedTuple):
    """The parameters of a `forward`: all names, those that can be given by position, and those without a default."""

    names: tuple[str, ...]
    positional: tuple[str, ...]
    required: tuple[str, ...]
    has_varargs: bool
    has_keywords: bool

    @property
    def takes_one_argument(self) -> bool:
        return len(self.positional) == 1 and not self.has_varargs


_signatures: WeakKeyDictionary[nn.Module, _Signature] = WeakKeyDictionary()


def _signature_of(module: nn.Module) -> _Signature:
    if module not in _signatures:
        try:
            found = list(inspect.signature(getattr(module, COMPILED_MODULE, module).forward).parameters.values())
        except ValueError:  # TorchScript
            return _Signature((), (), (), True, True)
        named = [each for each in found if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
        _signatures[module] = _Signature(
            tuple(each.name for each in named),
            tuple(each.name for each in named if each.kind is not each.KEYWORD_ONLY),
            tuple(each.name for each in named if each.default is each.empty),
            any(each.kind is each.VAR_POSITIONAL for each in found),
            any(each.kind is each.VAR_KEYWORD for each in found),
        )
    return _signatures[module]


def forward(module: nn.Module, x: Any, keywords: Mapping[str, Any] = {}) -> Any:
    """The module's output. A list or tuple is its positional arguments, and a mapping its keywords.

    A `forward` that has one parameter, or whose only required one is no key, gets the container itself. It gets
    `keywords` in any case.
    """
    if isinstance(x, Tensor):
        return module(x, **keywords)
    signature = _signature_of(module)
    if isinstance(x, Mapping):
        is_whole = len(signature.required) == 1 and not any(name in x for name in signature.names)
        return module(x, **keywords) if is_whole else module(**x, **keywords)
    fields = getattr(x, "_fields", ())
    is_arguments = type(x) in (list, tuple) or (fields and fields == signature.positional[: len(fields)])
    if is_arguments and (len(x) == 1 or not signature.takes_one_argument):
        return module(*x, **keywords)
    return module(x, **keywords)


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
        is_nested_pair = len(batch) == 2 and (type(batch[0]) in (list, tuple) or isinstance(batch[0], Mapping))
        if len(signature.required) >= len(batch) and not is_nested_pair:
            return batch, None
        return batch[0] if len(batch) == 2 else batch[:-1], batch[-1]
    name = next((name for name in LABEL_NAMES if get_entry(batch, name) is not None), None)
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


def get_entry(container: Any, name: str) -> Any:
    """The item of a mapping, or the attribute of another object; None if it has none."""
    return container.get(name) if isinstance(container, Mapping) else getattr(container, name, None)


def match_input_names(module: nn.Module, members: Sequence[str]) -> tuple[str, ...]:
    """The keywords under which the members of a group go to `forward`; none if they go by position.

    Raises:
        OptionsError: if only some have the names of its parameters, and one of these would go to another parameter.
    """
    signature = _signature_of(module)
    misplaced = [
        name
        for position, name in enumerate(members)
        if name in signature.names and signature.positional[position : position + 1] != (name,)
    ]
    takes_only_keywords = signature.has_keywords and not (signature.positional or signature.has_varargs)
    if not misplaced and not takes_only_keywords:
        return ()
    if set(signature.required) <= set(members) and (signature.has_keywords or set(members) <= set(signature.names)):
        return tuple(members)
    raise OptionsError(
        f"the features are {', '.join(members)}, and forward() takes {', '.join(signature.names)}: in this order it "
        "would get them under the wrong names, so give all of them the names of its parameters"
    )


def as_positional(module: nn.Module, x: Any) -> list[Tensor] | None:
    """The inputs as the positional arguments of `forward`, all tensors; None if they cannot be given so."""
    if isinstance(x, Mapping):
        names = _signature_of(module).positional[: len(x)]
        if set(names) != set(x):
            return None
        x = [x[name] for name in names]
    arguments = list(x) if type(x) in (list, tuple) else [x]
    return arguments if all(isinstance(argument, Tensor) for argument in arguments) else None
