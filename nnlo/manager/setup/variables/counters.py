"""Numbers that note whether the user's code compares them, or what it has computed from them."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

from nnlo.model.inspect.variables import Variable, map_leaves

_ARITHMETIC = ("add", "sub", "mul", "truediv", "pow")
_ORDERINGS = ("lt", "le", "gt", "ge")


class Watch:
    """Puts such numbers into a variable. The caller restores it.

    Args:
        is_ahead: Whether they answer as after very many steps: above any bound, and at the start of any period.

    Attributes:
        is_compared: Whether the code has compared one, or has taken its remainder.
    """

    def __init__(self, variable: Variable, is_ahead: bool = False) -> None:
        self.is_ahead = is_ahead
        self.is_compared = False
        variable.write(map_leaves(variable.value, self.wrap))

    def wrap(self, value: Any) -> Any:
        """A watched number for a plain one; any other value as it is."""
        kind = {int: _Int, float: _Float}.get(type(value))
        if kind is None:
            return value
        number = kind(value)
        number.watch = self
        return number


def _make_class(base: type) -> Any:
    def compute(name: str) -> Callable[..., Any]:
        return lambda self, *others: self.watch.wrap(getattr(operator, name)(base(self), *map(_unwrap, others)))

    def compute_reflected(name: str) -> Callable[..., Any]:
        return lambda self, other: self.watch.wrap(getattr(operator, name)(_unwrap(other), base(self)))

    def decide(name: str) -> Callable[..., Any]:
        def method(self: Any, other: Any) -> Any:
            other = _unwrap(other)
            if type(other) not in (int, float):
                return getattr(operator, name)(base(self), other)
            self.watch.is_compared = True
            value = _look_ahead(name, base(self), other) if self.watch.is_ahead else base(self)
            return getattr(operator, name)(value, other)

        return method

    methods = {f"__{name}__": compute(name) for name in (*_ARITHMETIC, "neg")}
    methods |= {f"__r{name}__": compute_reflected(name) for name in _ARITHMETIC}
    methods |= {f"__{name}__": decide(name) for name in (*_ORDERINGS, "eq", "ne", "mod", "floordiv")}
    return type(base.__name__, (base,), methods | {"__hash__": base.__hash__})


def _look_ahead(name: str, value: float, other: float) -> float:
    """The value that a counter will have when the operation `name` with `other` next gives another answer."""
    if name in _ORDERINGS:
        return max(value, other + 1)
    return max(value, other) if name != "mod" else other


_Int = _make_class(int)
_Float = _make_class(float)


def _unwrap(value: Any) -> Any:
    return int(value) if isinstance(value, _Int) else float(value) if isinstance(value, _Float) else value
