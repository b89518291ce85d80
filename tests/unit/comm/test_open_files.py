"""Shared memory within the limit of open files."""

import os
import resource

import pytest

from nnlo.comm.shm.segments import Segment, map_segment
from nnlo.comm.shm.socket_link import raise_file_limit


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs Linux")
def test_mapped_segments_of_other_ranks_keep_no_descriptors():
    segment = Segment(1, 4096)
    before = len(os.listdir("/proc/self/fd"))
    maps = [map_segment(os.dup(segment.descriptor)) for _ in range(50)]
    assert len(os.listdir("/proc/self/fd")) <= before
    maps[0][5] = 7
    assert maps[-1][5] == segment.map[5] == 7


@pytest.mark.parametrize("hard", [4096, 524_288, resource.RLIM_INFINITY])
def test_128_ranks_raise_the_usual_soft_limit_within_the_hard_one(monkeypatch, hard):
    limits = [(1024, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
    raise_file_limit(128)
    soft, new_hard = limits[-1]
    assert new_hard == hard
    assert soft == 4096 if hard == 4096 else 128 * 127 < soft < 524_288
