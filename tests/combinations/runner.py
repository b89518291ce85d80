"""Runs many cases in one process or one job."""

from __future__ import annotations

import faulthandler
import logging
import os
import sys
import tempfile
import threading
import traceback
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import torch

from nnlo.errors import NnloError
from nnlo.reporting.files import OutputFiles
from tests.combinations.oracles import check, wait_for_all

#: The seconds after which a case on real ranks counts as hanging.
_SECONDS = 120


def run_cases(cases, comm=None):
    """Check cases, which are given by their names, on the virtual clock or on the first ranks of `comm`.

    Returns:
        How often each oracle was passed, and a text for each fault, which is printed too. Rank 0 has all of them.
    """
    counts = Counter()
    faults = []
    with quietly():
        for name, case in cases.items():
            label = f"{name}: {case}"
            if comm is not None and comm.rank == 0:  # for a job that ends in this case
                print(label, file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory() as folder:
                try:
                    if comm is None:
                        counts.update(check(case, folder))
                    else:
                        counts.update(_check_on_ranks(label, case, comm.bcast(folder), comm))
                except (AssertionError, NnloError) as error:
                    faults.append(f"{label}\n    {type(error).__name__}: {error}")
                except Exception:
                    faults.append(f"{label}\n{traceback.format_exc(limit=-4)}")
                else:
                    continue
            if comm is None or comm.rank == 0:
                print(faults[-1], flush=True)
    return counts, faults


def _check_on_ranks(label, case, folder, comm):
    takes_part = comm.rank < case["ranks"]
    ranks = comm.Split(takes_part)
    with _ending_a_hang(label):
        try:
            return check(case, folder, ranks) if takes_part else []
        except (AssertionError, NnloError):
            raise
        except Exception:
            print(f"{label}\n{traceback.format_exc()}", flush=True)
            comm.Abort(1)  # the other ranks may wait for this one
        finally:
            wait_for_all(comm)
            ranks.Free()


@contextmanager
def _ending_a_hang(label):
    def end():
        print(f"{label}\n    hangs", flush=True)
        faulthandler.dump_traceback(sys.__stderr__)
        os._exit(1)

    timer = threading.Timer(_SECONDS, end)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


@contextmanager
def quietly(logs=False):
    """Without `logs` and the slow pictures, with one parser, and with one thread as on the virtual clock."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    logging.disable(logging.NOTSET if logs else logging.ERROR)
    try:
        with mock.patch.object(OutputFiles, "write_curves"):
            yield
    finally:
        logging.disable(logging.NOTSET)
        torch.set_num_threads(threads)
