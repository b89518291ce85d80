"""The JSON of containers that grow during a training, such as a loss curve. Only what is new is encoded and decoded."""

from __future__ import annotations

import json
import math
from collections import deque
from typing import Any

from nnlo.model.inspect.settings import is_plain
from nnlo.model.inspect.walker import iterate_items
from nnlo.options import to_python_number

_BLOCK_ITEMS = 128


class GrowingEncoder:
    """Encodes one container again and again. It keeps the JSON of each block of items, with a copy to compare."""

    def __init__(self) -> None:
        self._blocks: dict[tuple[int, bool], tuple[list[Any], str]] = {}

    def encode(self, container: Any) -> str | None:
        """The JSON of a container of plain values, of any length; None for anything else."""
        if type(container) not in (list, tuple) and not isinstance(container, (dict, set, deque)):
            return None
        is_dict = isinstance(container, dict)
        items = container if type(container) is list else list(iterate_items(container))
        if isinstance(container, set) and tuple in map(type, items):  # which would arrive as a list
            return None
        texts = []
        for start in range(0, len(items), _BLOCK_ITEMS):
            block = items[start : start + _BLOCK_ITEMS]
            known, text = self._blocks.get((start, is_dict), (None, ""))
            try:
                has_changed = block != known
            except (ValueError, RuntimeError):  # the truth value of an array or a tensor
                has_changed = True
            if has_changed:
                if not is_plain(block, math.inf) or (is_dict and {type(key) for key, _ in block} != {str}):
                    return None
                text = json.dumps(dict(block) if is_dict else block, default=to_python_number)[1:-1]
                self._blocks[start, is_dict] = (_copy(block), text)
            texts.append(text)
        content = ", ".join(texts)
        return f"{{{content}}}" if is_dict else f"[{content}]"


class GrowingDecoder:
    """Decodes the successive JSON texts of one value."""

    def __init__(self) -> None:
        self._text = ""
        self._value: Any = None

    def decode(self, text: str) -> Any:
        """The value of `text`. A long container shares its earlier items with the previous result."""
        is_long = isinstance(self._value, (list, dict)) and len(self._value) > _BLOCK_ITEMS
        if is_long and (kept := count_kept(self._text, text)):
            added = json.loads(text[0] + text[kept + 1 :])
            self._value = self._value | added if isinstance(added, dict) else self._value + added
        else:
            self._value = json.loads(text)
        self._text = text
        return self._value.copy() if isinstance(self._value, (list, dict)) else self._value


def count_kept(old: str, new: str) -> int:
    """The length of the common start of two JSON texts, if `new` only adds items to the container `old`; else 0."""
    return len(old) - 1 if old.endswith(("]", "}")) and new.startswith(f"{old[:-1]},") else 0


def _copy(items: Any) -> Any:
    return type(items)([_copy(item) if type(item) in (list, tuple) else item for item in items])
