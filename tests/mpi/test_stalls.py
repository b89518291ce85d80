"""A single process that hangs in its set-up or in a validation ends, and says so in status.json."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from nnlo.runtime.status import read_status
from tests.mpi.launch import environment

#: Each case runs in a fork, so that torch is imported once.
SCRIPT = """
import os, signal, sys, time, torch, nnlo.api
from nnlo.manager import guard
from nnlo.runtime import watchdog

def case(place, is_preempted):
    calls = {"training": 0, "validation": 0}

    def step(model, batch):
        kind = "training" if model.training else "validation"
        calls[kind] += 1
        if (kind, calls[kind]) == place:
            watchdog.Watchdog.current._other_seconds = 1800 if is_preempted else 0.5
            guard.MIN_SECONDS = 0.5
            if is_preempted:
                os.kill(os.getpid(), signal.SIGUSR1)
            time.sleep(600)
        return model(batch[0]).sum()

    data = (torch.zeros(20, 2), torch.zeros(20))
    options = dict(epochs=20, batch=10, checkpoint_interval=1, stall_timeout=1800, verbose=False)
    nnlo.fit(torch.nn.Linear(2, 2), data, data, step=step, checkpoint=name, **options)

cases = {
    "set-up": (("training", 1), False),
    "validation": (("validation", 12), False),
    "preempted": (("validation", 12), True),
}
watchdog.CHECKS = 100
for name, arguments in cases.items():
    if not os.fork():
        case(*arguments)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""


@pytest.mark.timeout(300)
def test_work_that_hangs_ends_the_process(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=240
    )
    assert list(map(int, done.stdout.split())) == [-signal.SIGKILL, -signal.SIGKILL, 1], done.stderr
    for name in ("set-up", "validation"):
        status = read_status(tmp_path / name)
        assert (status["state"], status["cause"]) == ("failed", "stall") and name in status["error"]
    status = read_status(tmp_path / "preempted")
    assert (status["state"], status["cause"]) == ("preempted", "stall") and "in a stuck validation" in status["error"]
