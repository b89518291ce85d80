"""The processor time that a container or a service may use, which its list of cores does not show."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import cache
from pathlib import Path

_OWN_GROUPS = Path("/proc/self/cgroup")
_ROOT = Path("/sys/fs/cgroup")


@cache
def count_quota_cores() -> float:
    """The lowest quota of this process's cgroups and their parents, in cores; infinite if there is none."""
    quotas = [math.inf]
    with suppress(OSError, ValueError):  # a system without cgroups
        for line in _OWN_GROUPS.read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                group = Path(name.lstrip("/"))
                quotas += [_read_quota(_ROOT / controllers / each) for each in (group, *group.parents)]
    return min(quotas)


def _read_quota(group: Path) -> float:
    """The quota in the folder of a cgroup. Version 2 writes "max" for none, and version 1 writes -1."""
    for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):
            quota, period = (int(word) for name in names for word in (group / name).read_text().split())
            if quota > 0:
                return quota / period
    return math.inf
