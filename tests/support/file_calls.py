"""Counts how often this process opens and looks up HDF5 files."""

import os
from collections import Counter
from contextlib import contextmanager

import h5py
import pytest

from nnlo.manager.session import Session


@contextmanager
def count_setup_calls():
    """Yields a Counter of "opens" and "stats", which stops when a training has chosen the order of its samples."""
    calls = Counter()
    is_counting = True

    def counted(function, kind):
        def call(path, *args, **options):
            calls[kind] += is_counting and ".h5" in str(path)
            return function(path, *args, **options)

        return call

    def stop(*args):
        nonlocal is_counting
        is_counting = False
        return set_threads(*args)

    set_threads = Session.set_threads
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "stat", counted(os.stat, "stats"))
        patch.setattr(os, "lstat", counted(os.lstat, "stats"))
        patch.setattr(h5py.h5f, "open", counted(h5py.h5f.open, "opens"))
        patch.setattr(Session, "set_threads", stop)
        yield calls
