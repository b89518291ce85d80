"""Rewrites the flags in a message as the keywords that a Python program gives."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from dataclasses import Field
from functools import partial
from typing import Any

from nnlo.model.losses import LOSSES
from nnlo.model.metrics import METRICS
from nnlo.optim.spec import MODEL_OPTIMIZER

#: For the name of each option that a call takes: its keyword there, and the field that declares it.
Keywords = Mapping[str, tuple[str, Field[Any]]]

#: A flag that is no part of a path, of a quotation or of a command, and the word after it.
_FLAG = re.compile(r"(?<![^\s(])(?<!Driver )--([a-z][a-z0-9-]*)(?: (-?\w+(?:[.-]\w+)*))?")
#: A flag that is followed by its keyword, for messages that reach the screen in either form.
_BOTH_FORMS = re.compile(r"--[a-z-]+ \((\w+=(?:True|False))\)")
#: What becomes of a flag beside the name of its keyword, as in "--val-batch (val_batch)".
_REPEATED = re.compile(r"`?\b(\w+)(?:` \(\1\)| \(`\1`\))")
_NUMBER = re.compile(r"-?\d+(\.\d+)?(e-?\d+)?")
#: Known values of the options that take others than their declared choices.
_OPEN_CHOICES: dict[str, Container[str]] = {
    "loss": LOSSES,
    "metrics": METRICS,
    "batch": ("all",),
    "device": ("cpu",),
    "restore": ("auto",),
    "optimizer": (MODEL_OPTIMIZER,),
    "worker_optimizer": (MODEL_OPTIMIZER,),
}


def spell_flags(message: str, keywords: Keywords) -> str:
    """The message with "mode='easgd'" for "--mode easgd", and so on; flags that are not among `keywords` stay."""
    spelled = _FLAG.sub(partial(_spell_flag, keywords), _BOTH_FORMS.sub(r"\1", message))
    return _REPEATED.sub(r"`\1`", spelled)


def _spell_flag(keywords: Keywords, match: re.Match[str]) -> str:
    name = match[1].replace("-", "_")
    word = match[2]
    rest = f" {word}" if word else ""
    if name.startswith("no_") and name.removeprefix("no_") in keywords:
        return f"{keywords[name.removeprefix('no_')][0]}=False{rest}"
    if name not in keywords:
        return match[0]
    keyword, field = keywords[name]
    choices = field.metadata["choices"]
    values = list(choices()) if choices else ()
    if word and _NUMBER.fullmatch(word):
        return f"{keyword}={word}"
    if word and (word in values or word in _OPEN_CHOICES.get(name, ())):
        return f"{keyword}={word!r}"
    return f"`{keyword}`{rest}"
