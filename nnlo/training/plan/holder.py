"""The base of `JobPlan` and `RankContext`, which collect what the steps of the set-up find."""

from __future__ import annotations

from typing import Any, NoReturn, Self


class FindingHolder:
    """Holds the findings of the set-up as plain attributes, which a subclass declares. A holder never changes.

    An attribute gets its value only as a keyword of the constructor or of `add`. So a search for `loss_rule=` shows
    each place that decides `job.loss_rule`. Before that, an attribute without a default cannot be read.
    """

    def __init__(self, **findings: Any) -> None:
        if unknown := findings.keys() - type(self).__annotations__.keys():
            raise TypeError(f"{type(self).__name__} has no attribute '{min(unknown)}': declare it in that class")
        vars(self).update(findings)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError(f"{type(self).__name__}.{name} cannot be set: let a step of the set-up find the value")

    def add(self, **findings: Any) -> Self:
        """Return a copy in which these attributes have new values."""
        return type(self)(**vars(self) | findings)
