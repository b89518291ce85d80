"""Ends a process in which a thread other than the main one calls MPI, if MPI has the thread level "funneled".

A real MPI does not check that, and fails only now and then. mpi4py's classes are immutable, so the checks are written
into the dicts behind their attributes.
"""

import ctypes
import functools
import gc
import os
import sys
import threading
import traceback

MESSAGE = "a thread other than the main one calls MPI"


def _checked(function):
    @functools.wraps(function)
    def call(*arguments, **keywords):
        if threading.current_thread() is not threading.main_thread():
            traceback.print_stack()
            print(f"{MESSAGE}: {function.__qualname__}", file=sys.stderr, flush=True)
            os._exit(1)  # an exception might be caught
        return function(*arguments, **keywords)

    return call


def check_mpi_calls():
    """In a job that asks for "funneled", start MPI, and check all methods of its communicators and requests."""
    if os.environ.get("MPI4PY_RC_THREAD_LEVEL") != "funneled":
        return
    from nnlo.comm.mpi.lifecycle import MPI

    assert MPI.Query_thread() == MPI.THREAD_FUNNELED
    for kind in (MPI.Comm, MPI.Intracomm, MPI.Request, MPI.Prequest, MPI.Message):
        [attributes] = gc.get_referents(vars(kind))
        for name, value in list(attributes.items()):
            if isinstance(value, classmethod) and not name.startswith("_"):
                attributes[name] = classmethod(_checked(value.__func__))
            elif callable(value) and not name.startswith("_"):
                attributes[name] = _checked(value)
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))
