"""The reader of configs, search spaces and experiments, in YAML or JSON.

YAML guesses the type of an unquoted value from its spelling: 064 is 52, and 1:30 is 90. This reader keeps the spelling
(`Unquoted`), so that the value can be converted as on the command line once its use is known: by `convert_option` for
an option with a declared type, and by `convert_untyped` elsewhere.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import yaml

from nnlo.errors import OptionsError
from nnlo.options import MAX_DEPTH, flag_of, join_paths, parse_literal, parse_value, unique_dict, unwrap_optional
from nnlo.text.decoding import MIB, TextError, read_text

MAX_BYTES = 4 * MIB
#: The limit of keys and values in a file, with its aliases expanded. A text counts once more per 100 characters.
MAX_VALUES = 100_000
#: The limit of entries in one list or mapping.
MAX_ENTRIES = 10_000

KeyPath = tuple[str | int, ...]
"""The keys and indices that lead to an entry, for example ("runs", 2, "lr")."""

#: Unquoted words that are plain texts for other YAML readers, but constants or keywords with a dash for this one.
SPECIAL_WORDS = re.compile(r"None|NaN|-?Infinity|[A-Za-z_]\w*-[\w-]*")

_NULLS = ("", "~", "null", "Null", "NULL")
_BOOLEANS = {"true": True, "false": False, "yes": True, "no": False, "on": True, "off": False}
_NOT_FINITE = {".inf": math.inf, "+.inf": math.inf, "-.inf": -math.inf, ".nan": math.nan}
_TAG = "tag:yaml.org,2002:"
_TAGS = (None, "!", *(_TAG + name for name in ("str", "int", "float", "bool", "null", "seq", "map")))


class Unquoted(str):
    """A value that was written without quotes, and may stand for a number, a boolean or None."""

    __slots__ = ()


def read_yaml(path: Path, texts: re.Pattern[str] | None = None) -> tuple[Any, dict[KeyPath, int]]:
    """Read a YAML or JSON file. Words that match `texts` are texts even without quotes.

    Returns:
        The content as dictionaries, lists, `str` and `Unquoted` (None for an empty file), and the line of each entry.

    Raises:
        TextError: If the file cannot be read or parsed, has a key twice or exceeds a limit.
    """
    text = _normalize_spacing(read_text(path, MAX_BYTES), is_json=path.suffix.lower() == ".json")
    if yaml.__with_libyaml__:
        # libyaml is ten times as fast, but PyYAML's own parser accepts a little more and explains errors better.
        with suppress(yaml.YAMLError):
            return _TreeBuilder(yaml.parse(text, yaml.CSafeLoader), texts).build()
    try:
        return _TreeBuilder(yaml.parse(text, yaml.SafeLoader), texts).build()
    except yaml.MarkedYAMLError as error:
        _fail(error.problem_mark, str(error.problem or error.context))
    except (yaml.YAMLError, ValueError, OverflowError) as error:  # the last two: an escape beyond Unicode
        raise TextError(str(error).splitlines()[0]) from None


def _normalize_spacing(text: str, is_json: bool) -> str:
    """Replace what looks like spacing in an editor but is none in YAML. Every line keeps its number."""
    if is_json:
        return re.sub(r"(?m)^ *//.*", "", text.replace("\t", " "))
    text = re.sub(r"(?m)^[ \xa0]+|:\xa0", lambda match: match[0].replace("\xa0", " "), text)
    if re.search(r"(?m)^ +[^\s#]", text):  # next to lines indented with spaces, the width of a tab would be a guess
        return text
    return re.sub(r"(?m)^\t+", lambda match: match[0].replace("\t", "  "), text)


def _fail(mark: Any, problem: str, fix: str = "") -> NoReturn:
    raise TextError(problem, fix, mark.line + 1, mark.column + 1) from None


@dataclass
class _TreeBuilder:
    """Builds the content from the parser's events, and stops at the first one that exceeds a limit."""

    events: Iterator[Any]
    texts: re.Pattern[str] | None
    lines: dict[KeyPath, int] = field(default_factory=dict)
    #: The content, the number of values and the depth of each anchor that is complete.
    anchors: dict[str, tuple[Any, int, int]] = field(default_factory=dict)
    values: int = 0
    #: The deepest level reached within the node that is being built.
    deepest: int = 0

    def build(self) -> tuple[Any, dict[KeyPath, int]]:
        content = None
        roots: Iterator[Any] = (event for event in self.events if isinstance(event, yaml.NodeEvent))
        for root in roots:
            if self.lines:
                _fail(root.start_mark, "a second document begins", "remove the line '---' before it")
            self.lines[()] = root.start_mark.line + 1
            content = self._node(root, ())
        return None if is_null(content) else content, self.lines

    def _node(self, event: Any, place: KeyPath) -> Any:
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self.anchors:
                _fail(event.start_mark, f"no complete &{event.anchor} precedes this alias", "put a glob in quotes")
            content, values, depth = self.anchors[event.anchor]
            self._count(event, values, len(place) + depth)
            return content
        if event.tag not in _TAGS:
            _fail(event.start_mark, f"the tag {event.tag!r} is not supported", "remove it")
        values_before = self.values
        deepest_before = self.deepest
        self.deepest = 0
        self._count(event, 1 + len(getattr(event, "value", "")) // 100, len(place))
        if isinstance(event, yaml.ScalarEvent):
            content = self._scalar(event)
        elif isinstance(event, yaml.SequenceStartEvent):
            content = self._sequence(place)
        else:
            content = self._mapping(place)
        if event.anchor:
            self.anchors[event.anchor] = content, self.values - values_before, self.deepest - len(place)
        self.deepest = max(self.deepest, deepest_before)
        return content

    def _count(self, event: Any, values: int, depth: int) -> None:
        self.values += values
        self.deepest = max(self.deepest, depth)
        if depth > MAX_DEPTH:
            _fail(event.start_mark, f"nested deeper than the limit of {MAX_DEPTH} levels", "nest less")
        if self.values > MAX_VALUES:
            problem = f"more than the limit of {MAX_VALUES:,} values, with aliases expanded"
            _fail(event.start_mark, problem, "use fewer values or aliases")

    def _scalar(self, event: Any) -> str:
        text: str = event.value
        if not text.isascii():  # JSON escapes a character beyond 16 bits as two surrogates
            text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        if event.tag == _TAG + "float" and text.isdecimal():
            text += ".0"
        is_text = event.tag == _TAG + "str" if event.tag else event.style or (self.texts and self.texts.fullmatch(text))
        return text if is_text else Unquoted(text)

    def _entries(self) -> Iterator[tuple[int, Any]]:
        """Yield the number and the first event of each entry of the list or mapping that is being built."""
        for number, event in enumerate(self.events):
            if isinstance(event, yaml.CollectionEndEvent):
                return
            if number == MAX_ENTRIES:
                _fail(event.start_mark, f"more than the limit of {MAX_ENTRIES:,} entries in a row", "use fewer")
            yield number, event

    def _sequence(self, place: KeyPath) -> list[Any]:
        content = []
        for number, event in self._entries():
            self.lines[(*place, number)] = event.start_mark.line + 1
            content.append(self._node(event, (*place, number)))
        return content

    def _mapping(self, place: KeyPath) -> dict[str, Any]:
        content: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        for _, event in self._entries():
            key = self._node(event, (*place, ""))
            if not isinstance(key, str):
                _fail(event.start_mark, "a key is a list or a mapping", "use a name")
            if (*place, key) in self.lines:
                _fail(event.start_mark, f"{key!r} comes twice", "drop one")
            self.lines[(*place, key)] = event.start_mark.line + 1
            value = self._node(next(self.events), (*place, key))
            if key != "<<" or not isinstance(key, Unquoted):
                content[key] = value
                continue
            sources = value if isinstance(value, list) else [value]
            for defaults in reversed(sources):
                if not isinstance(defaults, dict):
                    _fail(event.start_mark, "<< merges only mappings", "give it the alias of a mapping")
                merged |= defaults
        return merged | content


def is_null(value: Any) -> bool:
    """Return whether `value` is None or one of YAML's ways to write it, such as no value at all."""
    return value is None or (isinstance(value, Unquoted) and value in _NULLS)


def convert_option(name: str, value: Any, hint: Any, several: bool = False) -> Any:
    """Convert the value of an option, from a file or the command line, to its declared type.

    Args:
        name: The option, for messages.
        value: A word of the command line, a part of what `read_yaml` returns, or a Python value.
        several: Whether the option takes a list of paths.

    Returns:
        The converted value. Its type, limits and choices remain to be checked.

    Raises:
        OptionsError: If a text does not spell a value of that type, or a path has an unset variable.
    """
    kind, optional = unwrap_optional(hint)
    several = several and kind is not tuple  # whose words stay apart, and in their order
    if several and isinstance(value, list) and len(value) == 1:
        value = value[0]  # which may be "none"
    if is_null(value) and (optional or kind is not Path or value != "~"):
        return None
    if kind is bool and isinstance(value, str) and value.lower() in _BOOLEANS:
        return _BOOLEANS[value.lower()]
    if isinstance(value, str) or (kind is str and type(value) in (int, float)):
        return parse_value(name, str(value), hint)
    if isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        if several:
            return join_paths([parse_value(name, str(item), Path) for item in value])
        if kind is tuple:
            return [parse_value(name, str(item), str) for item in value]
    try:
        if kind is dict and isinstance(value, dict):
            keywords = [key.replace("-", "_") if isinstance(key, Unquoted) else key for key in value]
            value = unique_dict(list(zip(keywords, value.values(), strict=True)))
        return convert_untyped(value)
    except OptionsError as error:
        raise OptionsError(f"{flag_of(name)}: {error}") from None


def convert_untyped(value: Any) -> Any:
    """Give every `Unquoted` in `value` the meaning that it has in `--model-params key=value`.

    YAML's own words for None, booleans and infinity keep their meaning, because the text "no" would count as true.

    Raises OptionsError if two keys of a mapping mean the same, or a number is too large.
    """
    if type(value) is dict:
        return unique_dict([(_convert_key(key), convert_untyped(item)) for key, item in value.items()])
    if type(value) is list:
        return [convert_untyped(item) for item in value]
    if not isinstance(value, Unquoted):
        return value
    if value in _NULLS:
        return None
    word = value.lower()
    if word in _BOOLEANS and value in (word, word.title(), word.upper()):
        return _BOOLEANS[word]
    converted = _NOT_FINITE[word] if word in _NOT_FINITE else parse_literal(str(value))
    if isinstance(converted, int) and abs(converted) > sys.float_info.max:
        raise OptionsError(f"the number {value[:20]}... is too large: put it in quotes if it is a text")
    return converted


def _convert_key(key: Any) -> Any:
    """A key is a name, even `on` or `None`, unless it is a number."""
    if not isinstance(key, Unquoted):
        return key
    number = parse_literal(str(key))
    return number if type(number) in (int, float) else str(key)


class _QuotingDumper(yaml.SafeDumper):
    """Puts every text in quotes that `read_yaml` or another YAML reader would take for something else."""

    def represent_text(self, text: str) -> yaml.ScalarNode:
        needs_quotes = (
            text.startswith(("[", "{", '"', ".")) or SPECIAL_WORDS.fullmatch(text) or parse_literal(text) != text
        )
        return self.represent_scalar(_TAG + "str", text, style="'" if needs_quotes else None)


_QuotingDumper.add_representer(str, _QuotingDumper.represent_text)


def format_yaml(content: Mapping[str, Any]) -> str:
    """Write plain values as YAML that is read back to the same values. The text begins with the line `---`."""
    return yaml.dump(content, Dumper=_QuotingDumper, sort_keys=False, explicit_start=True)
