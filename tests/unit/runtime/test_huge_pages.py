"""Memory from which MPI sends and in which it receives."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from nnlo.runtime.memory import HUGE, zeros


@pytest.mark.parametrize("nbytes", [0, 1, HUGE - 1, HUGE, 3 * HUGE + 5])
def test_memory_is_zeroed_and_writable(nbytes: int) -> None:
    memory = zeros(nbytes)
    assert memory.shape == (nbytes,) and memory.dtype == torch.uint8 and not memory.any()
    memory.fill_(7)
    assert int(memory.sum()) == 7 * nbytes


SETTING = Path("/sys/kernel/mm/transparent_hugepage/enabled")


@pytest.mark.skipif(
    not SETTING.exists() or "[never]" in SETTING.read_text(),
    reason="this system has no huge pages for programs that ask for them",
)
def test_long_memory_asks_for_huge_pages() -> None:
    memory = zeros(4 * HUGE)
    start = memory.data_ptr()
    assert start % HUGE == 0
    for region in re.split(r"\n(?=[0-9a-f]+-[0-9a-f]+ )", Path("/proc/self/smaps").read_text()):
        first, last = (int(end, 16) for end in region.split(" ", 1)[0].split("-"))
        if first <= start < last:
            assert re.search(r"^VmFlags:.* hg\b", region, re.MULTILINE), region
            return
    pytest.fail("the memory is not mapped")
