"""Only one thread is in HDF5 at a time. h5py before 3.16, as in `make test-oldest`, leaves some of that to nnlo."""

import io
import multiprocessing
import os
import threading

import h5py
import numpy as np
from h5py._objects import phil

from nnlo.data.hdf5 import chunks

IMAGES = np.random.default_rng(0).integers(16, size=(8, 200, 200), dtype=np.uint8)


class WatchedFile(io.BytesIO):
    """HDF5 calls `readinto` in the middle of its work, which shows whether its caller holds h5py's lock."""

    def __init__(self):
        super().__init__()
        self.locked = []

    def readinto(self, buffer):
        self.locked.append(phil._is_owned())
        return super().readinto(buffer)


def write_images():
    stored = WatchedFile()
    with h5py.File(stored, "w") as file:
        file.create_dataset("x", data=IMAGES, chunks=(1, 200, 200), compression="gzip")
    return stored


def read_images(stored):
    with h5py.File(stored, "r") as file:
        values = chunks.make_decoder(file["x"], (0, 1, 2), threads=2).read([(0, len(IMAGES))])
    np.testing.assert_array_equal(values, IMAGES)


def test_chunks_are_fetched_under_the_lock_of_h5py_and_decoded_outside_it(monkeypatch):
    undo_filters = chunks.undo_filters
    locked_in_decoding = []

    def watch(*arguments):
        locked_in_decoding.append(phil._is_owned())
        return undo_filters(*arguments)

    monkeypatch.setattr(chunks, "undo_filters", watch)
    stored = write_images()
    read_images(stored)
    assert len(stored.locked) > len(IMAGES)
    assert all(stored.locked)
    assert locked_in_decoding == [False] * len(IMAGES)


def test_a_child_can_read_although_another_thread_was_in_hdf5_when_the_fork_began():
    stored = write_images()
    is_inside = threading.Event()
    is_forking = threading.Event()
    os.register_at_fork(before=is_forking.set)  # which runs before the handlers that were registered earlier

    def stay_in_hdf5():
        with phil:
            is_inside.set()
            is_forking.wait()

    thread = threading.Thread(target=stay_in_hdf5)
    thread.start()
    is_inside.wait()
    child = multiprocessing.get_context("fork").Process(target=read_images, args=[stored])
    child.start()
    thread.join()
    child.join(60)
    child.kill()
    assert child.exitcode == 0
    read_images(stored)
