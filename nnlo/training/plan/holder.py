"""The base of `JobPlan` and `RankContext`, which collect what the steps of the set-up find."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn, Self, dataclass_transform

#: Stands in a holder's declaration in place of a default. Reading such an attribute raises until a step has found it.
UNSET: Any = object()


@dataclass_transform(eq_default=False, kw_only_default=True, frozen_default=True)
class FindingHolder:
    """Holds the findings of the set-up as plain attributes, which a subclass declares. A holder never changes.

    An attribute gets its value only as a keyword of the constructor or of `add`. So a search for `loss_rule=` shows
    each place that decides `job.loss_rule`. Before that, an attribute that is declared as `UNSET` cannot be read.

    mypy takes a subclass for a frozen dataclass, and so checks the names and the types of these keywords against the
    declarations. Each declaration needs a default or `UNSET`, or else mypy asks for its keyword in every call.
    """

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name in [name for name, default in vars(cls).items() if default is UNSET]:
            delattr(cls, name)

    def __init__(self, **findings: Any) -> None:
        if unknown := findings.keys() - type(self).__annotations__.keys():
            raise TypeError(f"{type(self).__name__} has no attribute '{min(unknown)}': declare it in that class")
        vars(self).update(findings)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError(f"{type(self).__name__}.{name} cannot be set: let a step of the set-up find the value")

    if TYPE_CHECKING:

        @property
        def add(self) -> type[Self]:
            """To mypy, `add` is the constructor: it takes the same keywords, and returns the same type."""

    else:

        def add(self, **findings: Any) -> Self:
            """Return a copy in which these attributes have new values."""
            return type(self)(**vars(self) | findings)
