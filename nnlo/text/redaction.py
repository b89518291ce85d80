"""Keeps secrets out of what nnlo stores, logs and uploads; docs/reference/files.md says what counts as a secret."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import parse_params

SECRET = "<secret>"
_SECRET_MARK = re.compile(r"<secret(?: \w+)?>(?: #\d+)?")
_DEFAULT_MARK = re.compile(r"<default \w+>")
_SECRET_NAME = re.compile(
    r"(token|secrets?|password|passwd|passphrase|credentials?|authorization|(api|access|secret|private)_?(keys?|tokens)"
    r"|(^|_)(key|auth|cookie|command|cmd)|_pwd)(_(id|value|str|string))?$|^(secret|password)_(?!file|path|dir)"
)
#: The tokens of a vocabulary, and the keys of a sample.
_ORDINARY_NAME = re.compile(
    r"(^|_)((pad|padding|bos|eos|sos|unk|oov|cls|class|sep|mask|blank|start|end|stop|special|image)_token"
    r"|(label|feature|input|output|target|image|text|mask|weight|data|sample|sort|group|metric|loss|x|y)s?_key)$"
)
_SECRETS_IN_TEXT = (
    re.compile(r"(?<=://)(?P<value>[^\s/<]+)(?=@)"),
    re.compile(r"[?&](?:[\w-]*signature|sig|authz)=(?P<value>[^\s&'\"<]+)", re.IGNORECASE),
    re.compile(r"\bBearer (?P<value>[\w.~+/=-]+)"),
)
_ASSIGNMENT = re.compile(r"(?<![\w-])(?P<name>[\w-]+)(?:=|['\"]: ?)")
_ASSIGNED_VALUE = re.compile(r"'([^'<]+)'|\"([^\"<]+)\"|([^\s,;&'\"`<(){}\[\]]+)")
_NOT_TEXT = re.compile(r"-?[\d.]+(e-?\d+)?|true|false|none|null", re.IGNORECASE)
#: A shorter text may be part of a message, or equal a variable, by chance.
_MIN_LENGTH = 8
#: The secrets that this process has met, which an error message may quote.
_seen: set[str] = set()


def to_snake_case(name: str) -> str:
    """The words of a name in lower case, without digits: "x_api_key" for "X-ApiKey2"."""
    return "_".join(re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)).lower()


@lru_cache(maxsize=1024)
def _is_secret_name(name: str) -> bool:
    words = to_snake_case(name)
    return bool(_SECRET_NAME.search(words)) and not _ORDINARY_NAME.search(words)


def _list_environment_secrets() -> dict[str, str]:
    """The environment's secrets, the longest first, each with the name of its variable.

    Commands are left out: launchers set variables such as OMPI_COMMAND to the name of the script.
    """
    names = (name for name in os.environ if _is_secret_name(name) and not name.upper().endswith(("COMMAND", "CMD")))
    secrets = {os.environ[name]: name for name in names}
    return {secret: secrets[secret] for secret in sorted(secrets, key=len, reverse=True) if len(secret) >= _MIN_LENGTH}


@lru_cache
def _digest(text: str, rounds: int) -> str:
    return hashlib.pbkdf2_hmac("sha256", text.encode(errors="backslashreplace"), b"nnlo", rounds, 4).hex()


def _mark_with_digest(name: str, secret: str) -> str:
    return f"<secret {_digest(secret, rounds=20_000)}>"  # slow, against the guessing of passwords


def _map_leaves(change: Callable[[Any, str], Any], change_key: Callable[[Any, str], Any], value: Any, name: str) -> Any:
    """Nested containers with `change(leaf, name)` for each leaf, and `change_key(key, name)` for each key.

    A secret's name holds for all leaves below it, but not for the keys, which name the parts of the secret.
    """
    if isinstance(value, dict):
        is_secret = _is_secret_name(name)
        changed = {}
        for number, (key, item) in enumerate(value.items(), 1):
            new_key = _map_leaves(change_key, change_key, key, f"entry_{number}")
            if new_key in changed:  # marks without digests are all alike
                new_key = f"{new_key} #{number}"
            item_name = _SECRET_MARK.sub("entry", str(key))
            item_name = f"{item_name}_secret" if is_secret else item_name
            changed[new_key] = _map_leaves(change, change_key, item, item_name)
        return changed
    if type(value) in (list, tuple, set):
        return type(value)(_map_leaves(change, change_key, item, name) for item in value)
    return change(value, name)


def redact(value: Any, name: str = "", mark: Callable[[str, str], str] = _mark_with_digest) -> Any:
    """A copy of a value, which may be nested, with a mark in the place of each secret. Marks stay as they are.

    `name` is that of its option or parameter. `mark` makes the mark from the name and the text of a secret.
    """
    variables = _list_environment_secrets()

    def hide(name: str, secret: str) -> str:
        _seen.add(secret)
        return mark(name, secret)

    def redact_leaf(leaf: Any, name: str) -> Any:
        is_text = isinstance(leaf, str | bytes) or (type(leaf) is int and name.lower().endswith("password"))
        if is_text and leaf and _is_secret_name(name) and not _SECRET_MARK.fullmatch(str(leaf)):
            _redact_text(str(leaf), name, hide)  # a message may quote only a part of a command
            return hide(name, str(leaf))
        if isinstance(leaf, bytes | int):  # the command line makes a number of a secret that has only digits
            text = os.fsdecode(leaf) if isinstance(leaf, bytes) else str(leaf)
            return hide(name, text) if text in variables else leaf
        if not isinstance(leaf, str):
            return leaf
        if leaf in variables:
            return hide(name, leaf)
        text = _redact_text(leaf, name, hide)
        for secret, variable in variables.items():
            if secret in text:  # as in "hub=...,width=3"
                text = text.replace(secret, hide(variable, secret))
        return text

    return _map_leaves(redact_leaf, redact_leaf, value, name)


def _redact_text(text: str, name: str, hide: Callable[[str, str], str]) -> str:
    """The text without the credentials of URLs, and without values such as the one in "token=abc"."""
    for pattern in _SECRETS_IN_TEXT:
        for found in reversed(list(pattern.finditer(text))):
            text = text[: found.start("value")] + hide(f"{name}_credentials", found["value"]) + text[found.end() :]
    for found in reversed(list(_ASSIGNMENT.finditer(text))):
        if _is_secret_name(found["name"]) and (value := _ASSIGNED_VALUE.match(text, found.end())):
            start, end = value.span(value.lastindex or 0)
            if not _NOT_TEXT.fullmatch(value[0]):
                text = text[:start] + hide(found["name"], text[start:end]) + text[end:]
    return text


def mask(value: Any, name: str = "") -> Any:
    """Like `redact`, but without digests, so that the result stays the same when a secret is replaced."""
    return redact(value, name, lambda name, secret: SECRET)


def redact_default(value: Any, name: str) -> Any:
    """Like `redact`, for a value that the user has not given: every text in it becomes a mark."""

    def redact_leaf(leaf: Any, name: str) -> Any:
        if not isinstance(leaf, str | bytes) or not leaf:
            return redact(leaf, name)
        if _is_secret_name(name) or is_from_environment(leaf):
            return redact(leaf, "secret")
        return _mark_default(leaf)

    def redact_key(key: Any, name: str) -> Any:
        return redact(key, "secret" if is_from_environment(key) else name)

    return _map_leaves(redact_leaf, redact_key, value, name)


def is_from_environment(value: Any) -> bool:
    """Whether a value is that of an environment variable, and too long to equal it by chance."""
    return isinstance(value, str) and len(value) >= _MIN_LENGTH and value in os.environ.values()


def _mark_default(value: Any) -> str:
    return f"<default {_digest(_SECRET_MARK.sub(SECRET, mask(str(value))), rounds=1)}>"


def redact_message(text: str) -> str:
    """A message without secrets, including those that `redact` has met and those of the environment."""
    secrets = _seen | {value for name, value in os.environ.items() if value in text and _is_secret_name(name)}
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _MIN_LENGTH:
            text = text.replace(secret, SECRET)
    return str(mask(text))


def redact_command(words: Sequence[str]) -> str:
    """A command line without secrets, quoted for a shell."""
    shown = []
    for previous, word in zip(["", *words], words, strict=False):
        if word.startswith("--"):
            flag, sign, value = word.partition("=")
            shown.append(flag + sign + _redact_argument(flag, value))
        else:
            follows_flag = re.fullmatch(r"-[\w.-]+|[A-Z0-9_]+", previous)  # or a variable, as in MPICH's -genv
            shown.append(_redact_argument(previous if follows_flag else "", word))
    return shlex.join(shown)


def _redact_argument(flag: str, text: str) -> str:
    if _is_secret_name(flag) or flag.startswith("--cop"):  # --copy-command may be abbreviated
        return str(mask(text, "secret"))
    with suppress(OptionsError):
        if flag.startswith("--") and mask(params := parse_params(text)) != params:
            return redact_message(json.dumps(mask(params), default=str))
    name, sign, value = text.partition("=")
    if name.isidentifier() and _is_secret_name(name):
        return f"{name}{sign}{mask(value, name)}"
    with suppress(ValueError):
        words = shlex.split(text)  # of a command for a shell
        if len(words) > 1 and (shown := redact_command(words)) != shlex.join(words):
            return shown
    return redact_message(text)


def is_redacted(value: Any) -> bool:
    """Whether a value has a mark anywhere in it."""
    return any(pattern.search(str(value)) for pattern in (_SECRET_MARK, _DEFAULT_MARK))


def equal_but_for_secrets(first: Any, second: Any) -> bool:
    """Whether two JSON values are equal, where a secret's mark equals anything and a default's mark equals its text."""
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        if first.keys() == second.keys():
            return all(equal_but_for_secrets(first[key], second[key]) for key in first)
        first, second = _list_entries(first, second), _list_entries(second, first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(equal_but_for_secrets, first, second))
    for one, other in ((first, second), (second, first)):
        if isinstance(one, str) and _SECRET_MARK.search(one):
            pattern = ".*".join(map(re.escape, _SECRET_MARK.split(one)))
            if re.fullmatch(pattern, str(other), re.DOTALL):
                return True
        elif isinstance(one, str) and _DEFAULT_MARK.fullmatch(one) and one == _mark_default(other):
            return True
    return bool(first == second)


def _list_entries(mapping: Mapping[Any, Any], other: Mapping[Any, Any]) -> list[list[Any]]:
    """The keys and values of `mapping`, in an order that pairs them with those of `other`, whose secrets may differ."""
    keys = sorted((key for key in mapping if key in other), key=str) + [key for key in mapping if key not in other]
    return [[key, mapping[key]] for key in keys]
