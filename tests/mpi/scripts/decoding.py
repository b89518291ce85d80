"""Trains on a gzipped file. The last rank meets an event while its threads decode: `decoding.py FILE EVENT`."""

import os
import signal
import sys
import threading
from contextlib import suppress

import h5py
import numpy as np
import torch
from mpi4py import MPI

import nnlo
from nnlo import io_errors
from nnlo.data.h5 import H5Data
from nnlo.data.hdf5 import chunks

FILE, EVENT = sys.argv[1:]
COMM = MPI.COMM_WORLD
with h5py.File(FILE) as handle:
    IMAGES = handle["features"][...]
fetch = chunks.ChunkDecoder._fetch
events = []


def count_decoding_threads():
    return sum(thread.name == chunks.THREAD_NAME for thread in threading.enumerate())


def spoil_descriptors():
    """Have the system fail each read through the descriptors that the file has now."""
    with open(os.devnull, "w") as unreadable:
        for descriptor in os.listdir("/proc/self/fd"):
            with suppress(FileNotFoundError):
                if os.readlink(f"/proc/self/fd/{descriptor}") == FILE:
                    os.dup2(unreadable.fileno(), int(descriptor))


def read_in_child():
    child = os.fork()
    if not child:
        is_right = np.array_equal(H5Data(8, read_threads=3).load_data(FILE)[0], IMAGES)
        os._exit(0 if is_right and not count_decoding_threads() else 1)
    events.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def fork_in_another_thread():
    thread = threading.Thread(target=read_in_child)
    thread.start()
    thread.join()


def fetch_after_event(decoder, chunk):
    if count_decoding_threads() and (not events or EVENT == "lasting_io_error"):
        events.append(EVENT)
        if EVENT == "fork":
            fork_in_another_thread()
        elif EVENT.startswith("SIG"):
            os.kill(os.getpid(), getattr(signal, EVENT))
        else:
            spoil_descriptors()
    return fetch(decoder, chunk)


def step(model, batch):
    images, rows = batch
    assert np.array_equal(images, IMAGES[rows.numpy()])
    return model(images[:, :1].float()).mean()


io_errors.PAUSE_SECONDS = (0, 0)
if COMM.rank == COMM.size - 1:
    chunks.ChunkDecoder._fetch = fetch_after_event
try:
    options = {"batch": 8, "epochs": 1000 if EVENT == "SIGTERM" else 1, "read_threads": 3, "verbose": False}
    nnlo.fit(torch.nn.Linear(1, 1), FILE, step=step, mode="allreduce", checkpoint=f"{FILE}.run", **options)
finally:
    print(f"events {events}, threads {count_decoding_threads()}\n", end="", flush=True)
