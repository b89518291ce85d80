"""Keeps the failures of a tracker from ending a job."""

from __future__ import annotations

from nnlo.errors import describe_error
from nnlo.logs import LOG


class TrackerGuard:
    """A reusable context that turns an exception into a warning. A job's work for a tracker belongs within it.

    It gives only one warning, which begins with `flag`.
    """

    def __init__(self, flag: str) -> None:
        self._flag = flag
        self.has_warned = False

    def warn(self, text: str) -> None:
        if not self.has_warned:
            LOG.warning("%s: %s", self._flag, text)
        self.has_warned = True

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self.warn(f"recording has failed ({describe_error(error)}); the job goes on")
        return True
