"""The provenance of stored state: the model, the loss and the data that it was trained with, and how two differ.

A provenance is a dict of JSON values, each of which may be missing:

- `model`, `model_params`: the model's name, and the arguments of `get_model()`.
- `layers`, `loss`: the innermost modules and the loss, with their settings.
- `loss_kind`, `loss_name`: a `LossKind`, and the name of a built-in loss that has the same values.
- `passes_features`: true if the user's step has given the model the features of a first batch as they are.
- `class_weights`: with `--class-weights balanced`: for each output, the weights of its classes.
- `split`: how the samples were divided: the `share` of `--train-split`, the `seed`, what was `held_out`, whether the
  split `is_of_files`, and for all trainings of the weights, the `held_out_seed` and the `files` with their splits.
- `data`: weighted sums over a few training samples.
- `val_data`: only in checkpoints: the number of validation `samples`, and such sums as `data`.
- `settings`: only in checkpoints: the mode's options, the clipping and `--ema`.
- `loader_state`: only in checkpoints: a digest of the `state_dict()` that the training loader had before training, if
  it has one.
- `names`: if the training data have any: the names of their columns and dimensions, and a summary of each coordinate.
- `initial_weights`, `buffers`, `counters`, `mutations`: not in files of weights: the path of `--weights`, and the names
  of the other tensors that training changes.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import zip_longest
from typing import Any, TypeAlias

import numpy as np
from torch import nn

from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.options import to_plain_value, to_python_number
from nnlo.text.redaction import equal_but_for_secrets, redact, redact_default

Provenance: TypeAlias = Mapping[str, Any]
#: For each of a few samples, a number for each of its parts; None for a part that changes each time it is read.
DataFingerprint: TypeAlias = list[list[float | None]]
#: What rounding on another machine may change in such a number.
TOLERANCE = 1e-5
#: The optional key with those names in the description of the loss whose values training changes.
CHANGING_IN_LOSS = "changing_in_loss"
#: The defaults of this process's models by their stored form, so that a message can name a default that is unchanged.
_DEFAULTS: dict[str, str] = {}


def spell_value(value: Any) -> str:
    """A value as a Python literal; if it has none, the name of the function or class in angle brackets."""
    text = repr(to_python_number(value))
    try:
        ast.literal_eval(text)
    except (ValueError, SyntaxError):
        name = text if isinstance(value, float) else getattr(value, "__name__", type(value).__name__)
        return f"<{name}>"
    return text


def spell_params(defaults: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, str]:
    """The arguments of get_model() as they are stored: without secrets, and with digests for the texts in defaults."""
    params = {name: spell_value(value) for name, value in defaults.items()}
    for name, value in read_literals(params).items():
        params[name] = spell_value(redact_default(value, name))
        if isinstance(value, str) and value.isidentifier() and params[name].startswith("'<default"):
            _DEFAULTS[params[name]] = repr(value)
    return params | _redact_params({name: spell_value(value) for name, value in given.items()})


def _redact_params(params: Mapping[str, str]) -> dict[str, str]:
    """The parameters without secrets. Even a name may be one, if get_model() takes any keyword."""
    literals = {name: spell_value(redact(value, name)) for name, value in read_literals(params).items()}
    return {redact(name): text for name, text in {**params, **literals}.items()}


def read_literals(params: Mapping[str, str]) -> dict[str, Any]:
    """The values of those results of `spell_value` that are literals."""
    values = {}
    for name, text in params.items():
        with suppress(ValueError, SyntaxError):
            values[name] = ast.literal_eval(text)
    return values


def find_changed_params(saved: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """The names of the parameters that both have, with other values. Secrets do not count; a list equals a tuple."""
    old = {**saved, **to_plain_value(read_literals(saved))}
    new = {**current, **to_plain_value(read_literals(current))}
    return [name for name in old if name in new and not equal_but_for_secrets(old[name], new[name])]


def find_changed_secrets(saved: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """The names of the parameters that differ only in secrets, by the digests."""
    changed = find_changed_params(saved, current)
    old = _redact_params(saved)
    names = [name for name in old if name in current and name not in changed]
    return [name for name in names if "<secret" in old[name] + current[name] and old[name] != current[name]]


def format_params(params: Mapping[str, str], names: Sequence[str]) -> str:
    """Some of the parameters, for a message."""
    params = {name: _DEFAULTS.get(text, text) for name, text in _redact_params(params).items()}
    return ",".join(f"{name}={params[name]}" for name in names if name in params) or f"without {','.join(names)}"


def list_layers(module: nn.Module) -> list[str]:
    """The innermost modules of a model in order, with what their weights do not show, such as "Dropout(p=0.1)"."""
    holders = (nn.ParameterDict, nn.ParameterList)
    layers = []
    for part in module.modules():
        if isinstance(part, holders) or not all(isinstance(child, holders) for child in part.children()):
            continue
        settings = ""
        if type(part).__module__.startswith("torch.nn."):  # the text of other classes may differ from run to run
            settings = part.extra_repr()
        elif activation := getattr(getattr(part, "activation", None), "__name__", None):
            settings = f"activation={activation}"
        layers.append(f"{type(part).__name__}({settings})")
    return layers


def find_changed_layer(saved: Sequence[str], current: Sequence[str]) -> tuple[str, str] | None:
    """The first two results of `list_layers` that differ, but for those that give the same in eval mode."""
    active = ([one for one in layers if not one.startswith(("Dropout", "Identity"))] for layers in (saved, current))
    for old, new in zip_longest(*active, fillvalue="none"):
        if old != new and not any(layer.startswith(("Lazy", "SyncBatchNorm")) for layer in (old, new)):
            return old, new
    return None


def take_stable_fingerprint(read: Callable[[], list[list[float]]]) -> DataFingerprint:
    """What two calls of `read` agree on. Empty if that fails, which whoever needs the samples reports."""
    try:
        first, second = np.array([read(), read()])
    except Exception as error:
        raise_if_io_error("reading the data", error)
        LOG.debug("the data have no fingerprint: %s", error)
        return []
    is_stable = (np.isfinite(first) & np.isclose(first, second, rtol=TOLERANCE)).all(axis=0)
    return [
        [float(f"{number:.7g}") if stable else None for number, stable in zip(row, is_stable, strict=True)]
        for row in first
    ]


def has_other_samples(saved: DataFingerprint | None, current: DataFingerprint | None) -> bool:
    """Whether two fingerprints show a difference. Those of two kinds of data, such as files and arrays, may not."""
    if not saved or not current or len(saved) != len(current):
        return False
    old, new = np.array([saved, current], dtype=float)
    return not (np.isclose(old, new, rtol=TOLERANCE) | np.isnan(old) | np.isnan(new)).all()
