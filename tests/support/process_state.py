"""What a training must leave as it found it, seen from outside nnlo."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import psutil
import torch
from torch.optim.optimizer import _global_optimizer_pre_hooks

from nnlo.loop.run import separate_runs
from nnlo.runtime import alarm


def list_alarm_processes():
    commands = {process.pid: process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])}
    return [pid for pid, words in commands.items() if f"alarm_process.py {os.getpid()} " in " ".join(words)]


def _describe(optimizer):
    with ThreadPoolExecutor(1) as pool:
        threads_of_new_thread = pool.submit(torch.get_num_threads).result()
    parameters = optimizer.param_groups[0]["params"]
    return {
        "threads": (torch.get_num_threads(), threads_of_new_thread),
        "handlers": [signal.getsignal(number) for number in signal.valid_signals()],
        "methods": {name: value for name, value in vars(optimizer).items() if callable(value)},
        "step hooks": list(_global_optimizer_pre_hooks),
        "gradient hooks": [len(parameter._post_accumulate_grad_hooks or ()) for parameter in parameters],
    }


@contextmanager
def assert_unchanged(optimizer):
    """Runs the body as a script would: without OMP_NUM_THREADS, and without the alarm process that tests share."""
    threads = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        with (
            separate_runs(),
            mock.patch.dict(os.environ, OMP_NUM_THREADS=""),
            mock.patch.object(alarm, "_users", set()),
        ):
            before = _describe(optimizer)
            yield
            after = _describe(optimizer)
            assert after == before, (before, after)
            assert not list_alarm_processes()
    finally:
        torch.set_num_threads(threads)
