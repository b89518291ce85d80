"""Notices collectives of others on a default group of torch.distributed that the script has not asked for.

Libraries such as torchmetrics and Keras communicate as soon as torch has a default group, which a job on CPUs lacks.
nnlo sends its own data through a second group, so any collective that the default group counts is someone else's.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch.distributed as dist

from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.runtime.clock import running_time
from nnlo.torch_compat import count_group_collectives, list_groups

#: Seconds between two looks at the default group.
LOOK_SECONDS = 2.0
#: Keys in the group's store: how often any rank has noticed collectives, and how many each rank has begun.
_NOTICES = "nnlo/default group/notices"
_COUNTS = "nnlo/default group/collectives"
#: What the store raises once the first rank has closed it, at the end of a training.
_STORE_ERRORS = (OptionsError, RuntimeError)


@dataclass(frozen=True)
class GroupAdvice:
    """What a job tells its user about such a group. `fixes` are the ways out, in words."""

    fixes: str

    @property
    def after_use(self) -> str:
        """The warning for a collective that someone else has made."""
        return (
            "the script or a library has made a collective call on the default group of torch.distributed, which nnlo "
            "has started. The result can differ from that on CPUs, and the call hangs unless all ranks of the group "
            f"make it: {self.fixes}"
        )

    @property
    def after_stall(self) -> str:
        """The end of a stall's message. It names no certain cause, since the collective may be another rank's."""
        return (
            "nnlo has started torch.distributed, where a collective call of the script or a library hangs unless all "
            f"ranks of the group make it: if that is the cause, {self.fixes}"
        )


WORKERS_ADVICE = GroupAdvice(
    "give torchmetrics sync_on_compute=False, or avoid the group with --collective-backend mpi; a loop that means "
    "to use the group says so with nnlo.init(process_group=True)"
)
TEAMS_ADVICE = GroupAdvice("give torchmetrics sync_on_compute=False, or avoid the group with --team-backend mpi")


class UnaskedGroup:
    """Watches the default group that nnlo has just started for itself. Call `close` before the group is destroyed.

    A thread does the looking, since a collective that only one rank makes never returns. It reads a counter on the
    host, and so never waits for a device. The counter is private to torch, and only gloo and NCCL are known to have it.
    gloo also counts `send` and `recv`, so with these a slow callback can be mistaken for a hang.

    Args:
        warning: What the first rank that sees a collective logs; empty to stay silent.
        reach_store: Opens a new connection to the group's store. A collective that hangs may block the group's own.
        own: The second group.
    """

    #: The one that is open in this process.
    current: UnaskedGroup | None = None

    def __init__(self, warning: str, reach_store: Callable[[], Any], own: object = None) -> None:
        self.own = own
        self._warning = warning
        self._reach_store = cache(reach_store)
        self._rank = dist.get_rank()
        self._size = dist.get_world_size()
        self._published = 0
        self._behind_since = math.inf
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="default group", daemon=True)
        self._thread.start()
        UnaskedGroup.current = self

    def close(self) -> None:
        """Stop watching. The rank with the store takes a last look; for the others, the store may be gone."""
        UnaskedGroup.current = self.own = None
        self._closed.set()
        self._thread.join(LOOK_SECONDS)
        if self._rank == 0:
            self._look()
        self._reach_store.cache_clear()

    def is_awaited(self) -> bool:
        """Whether another rank has begun a collective on the default group that this rank has not."""
        with suppress(*_STORE_ERRORS):
            counts = [self._reach_store().add(f"{_COUNTS}/{rank}", 0) for rank in range(self._size)]
            return bool(max(counts) > _count_collectives())
        return False

    def has_lagged_behind_first(self, seconds: float) -> bool:
        """Whether every call in the last `seconds` has found the first rank ahead by a collective."""
        is_behind = False
        with suppress(*_STORE_ERRORS):
            is_behind = self._reach_store().add(f"{_COUNTS}/0", 0) > _count_collectives()
        if not is_behind:
            self._behind_since = math.inf
        elif self._behind_since == math.inf:
            self._behind_since = running_time()
        return running_time() - self._behind_since > seconds

    def _watch(self) -> None:
        while not self._closed.wait(LOOK_SECONDS):
            self._look()

    def _look(self) -> None:
        """Publish the number of collectives if it has grown, and warn if no rank has yet."""
        count = _count_collectives()
        if count <= self._published:
            return
        with suppress(*_STORE_ERRORS):
            store = self._reach_store()
            store.add(f"{_COUNTS}/{self._rank}", count - self._published)
            self._published = count
            if self._warning and store.add(_NOTICES, 1) == 1:
                warn_once(self._warning)


def _count_collectives() -> int:
    """The collectives that have begun on the default group; 0 if its backend lacks this private method."""
    try:
        return count_group_collectives(dist.group.WORLD)
    except (AttributeError, RuntimeError):
        return 0


def count_script_collectives() -> float:
    """How many collectives the script and its libraries have begun on torch's groups; NaN if a group does not tell.

    On a group of the script's own, nnlo's collectives count too.
    """
    if not (dist.is_available() and dist.is_initialized()):
        return 0
    own = UnaskedGroup.current and UnaskedGroup.current.own
    try:
        return sum(count_group_collectives(group) for group in list_groups() if group is not own)
    except (AttributeError, RuntimeError):
        return math.nan
