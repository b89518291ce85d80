"""The base of `JobPlan` and `RankContext`, which collect what the steps of the set-up find."""

from __future__ import annotations

from collections.abc import Mapping
from types import EllipsisType
from typing import Any, Generic, NoReturn, Self, TypeVar, cast

T = TypeVar("T")


class FindingHolder:
    """Holds the findings of the set-up, and offers their values as attributes. A holder never changes.

    A finding is a frozen object, or a tuple of such objects. The holder has one object of each class: if a step
    refines the loss, its `StepObjective` takes the place of the `StepObjective` from which the step has started.
    """

    def __init__(self, found: Mapping[type | str, object], steps: frozenset[str] = frozenset()) -> None:
        self._found: Mapping[type | str, object]
        self._steps: frozenset[str]
        vars(self).update(_found=found, _steps=steps)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError(f"{type(self).__name__}.{name} cannot be set: let a step of the set-up find the value")

    def trying(self, *parts: object) -> Self:
        """Return a copy with other `parts`, for a step or a tool that tries something out."""
        return type(self)({**self._found, **{type(part): part for part in parts}}, self._steps)

    def _add(self, findings: Mapping[str, object]) -> Self:
        """Return a copy with the `findings`, which are named by their steps. No step may be taken twice."""
        found = dict(self._found)
        for step, finding in findings.items():
            if step in self._steps:
                raise RuntimeError(f"the set-up has found '{step}' twice")
            if isinstance(getattr(type(self), step, None), FoundByStep):
                found[step] = finding
            else:
                found |= {type(part): part for part in (finding if isinstance(finding, tuple) else [finding])}
        return type(self)(found, self._steps | findings.keys())


class _Attribute(Generic[T]):
    """An attribute of a `FindingHolder`. After its first use, it is as fast as a plain attribute."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, holder: FindingHolder | None, owner: type) -> T:
        if holder is None:
            return cast(T, self)
        try:
            value: T = self._read(holder._found)
        except KeyError:
            raise RuntimeError(f"{owner.__name__}.{self._name} is read before the set-up has found it") from None
        vars(holder)[self._name] = value
        return value

    def _read(self, found: Mapping[type | str, object]) -> Any:
        raise NotImplementedError


class ObjectOf(_Attribute[T]):
    """The holder's object of the class `kind`."""

    def __init__(self, kind: type[T]) -> None:
        self._kind = kind

    def _read(self, found: Mapping[type | str, object]) -> Any:
        return found[self._kind]


class FieldOf(_Attribute[T]):
    """The field of the same name in the holder's object of the class `kind`."""

    def __init__(self, kind: type) -> None:
        self._kind = kind

    def _read(self, found: Mapping[type | str, object]) -> Any:
        return getattr(found[self._kind], self._name)


class FoundByStep(_Attribute[T]):
    """The plain value that the step of the same name finds. A step that not every job takes has a `default`."""

    def __init__(self, default: T | EllipsisType = ...) -> None:
        self._default = default

    def _read(self, found: Mapping[type | str, object]) -> Any:
        return found[self._name] if self._default is ... else found.get(self._name, self._default)
