"""Freed memory is kept for the next batch, unless the user has said otherwise."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from functools import partial

import pytest

import nnlo.manager.manager
from nnlo.errors import DataError
from nnlo.runtime.memory import VARIABLES, keep_freed_memory

GLIBC = hasattr(ctypes.CDLL(None), "gnu_get_libc_version")

PAGES = """
import resource, sys, threading
from nnlo.runtime.memory import keep_freed_memory
if sys.argv[1] == "kept":
    assert keep_freed_memory({})
def count_pages(blocks):
    for turn in range(60):
        if turn == 50:  # the heap takes some turns to settle
            before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        pieces = [bytearray(4 << 20) for _ in range(blocks)]
        del pieces
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
if sys.argv[2] == "main":
    count_pages(8)
else:  # more than one of a thread's heaps holds
    thread = threading.Thread(target=count_pages, args=[24])
    thread.start()
    thread.join()
"""


@pytest.mark.parametrize("name", VARIABLES)
def test_malloc_settings_of_the_environment_are_kept(name: str) -> None:
    assert not keep_freed_memory({name: "1"})


@pytest.mark.sampled(1)
@pytest.mark.skipif(not GLIBC, reason="the C library is not glibc")
@pytest.mark.slow
@pytest.mark.parametrize("thread", ["main", "another"])
def test_what_was_freed_is_used_again(thread: str) -> None:
    """Beside a process that gives back all that is large; left alone, glibc does that or not, as its heap lies."""
    environment = {**os.environ, "MALLOC_MMAP_THRESHOLD_": str(128 << 10)}

    def pages(how: str) -> int:
        command = [sys.executable, "-c", PAGES, how, thread]
        run = partial(subprocess.run, capture_output=True, text=True, check=True)
        return int(run(command, env=environment).stdout)

    assert pages("kept") < 100 < pages("as it is")


def test_a_training_asks_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    monkeypatch.setattr(nnlo.manager.manager, "keep_freed_memory", lambda: asked.append(True))
    data = nnlo.H5Data(100)
    manager = nnlo.MPIManager(None, data, nnlo.Algo("sgd"), nnlo.ModelPytorch(None, "mlp"), 1, [], None, output=None)
    with pytest.raises(DataError):  # there are no files, which is found out afterwards
        manager.train()
    assert asked
