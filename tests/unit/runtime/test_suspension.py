"""Time limits leave out the time for which a process is stopped."""

import os
import signal
import subprocess
import sys
import time

import pytest

pytestmark = pytest.mark.slow

SUSPENDED = """
import os, signal, threading, time
from nnlo.runtime.clock import wait_running
from nnlo.runtime.watchdog import Watchdog
watchdog = Watchdog(1.5)
watchdog.start()
watchdog.begin()
done = threading.Event()
def work():
    time.sleep(0.05)
    os.{kill}(os.getpid(), signal.SIGSTOP)
    time.sleep(0.2)
    done.set()
threading.Thread(target=work).start()
assert wait_running(done.wait, 1.5)
watchdog.stop()
"""
KEEPS_THE_GIL = """
import ctypes
from nnlo.runtime.alarm import set_alarm
def hang():
    set_alarm(0.5)
    ctypes.PyDLL(None).sleep(60)
hang()
"""


@pytest.mark.parametrize("kill", ["kill", "killpg"])
def test_a_batch_and_a_wait_outlast_a_suspension(kill):
    with subprocess.Popen([sys.executable, "-c", SUSPENDED.format(kill=kill)], start_new_session=True) as process:
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        time.sleep(2.3)
        os.killpg(process.pid, signal.SIGCONT)
        assert process.wait(30) == 0


def test_the_alarm_ends_native_code_that_keeps_the_gil():
    done = subprocess.run([sys.executable, "-c", KEEPS_THE_GIL], capture_output=True, text=True, timeout=30)
    assert done.returncode == -signal.SIGVTALRM
    assert "in hang" in done.stderr
