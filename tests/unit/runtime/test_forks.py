"""What a forked child keeps of its parent's job."""

from __future__ import annotations

import gc
import multiprocessing
import signal
import subprocess
import sys
import weakref

from nnlo.runtime.forks import ParentOnly
from nnlo.runtime.watchdog import Watchdog
from nnlo.training.signals import SignalCatcher

FORKING_SCRIPT = """
import atexit, os, nnlo
atexit.register(print, "exit handler")
if os.fork():
    os.wait()
"""


def exit_code_of_child(function, *arguments):
    child = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    child.start()
    child.join(20)
    child.kill()
    return child.exitcode


def test_a_child_gives_up_only_what_is_not_released():
    given_up = []
    held = ParentOnly(lambda: given_up.append(1))
    ParentOnly(lambda: given_up.append(2)).release()
    code = exit_code_of_child(lambda: sys.exit(sum(given_up)))
    held.release()
    assert (code, given_up) == (1, [])


def test_a_child_leaves_the_garbage_of_a_job_to_the_parent():
    def collect():
        gc.collect()
        sys.exit(garbage() is None or not gc.isenabled())

    held = ParentOnly()
    cycle = ParentOnly()
    cycle.release()
    cycle.itself = cycle
    garbage = weakref.ref(cycle)
    gc.collect()  # so that the next one is far off
    del cycle
    code = exit_code_of_child(collect)
    held.release()
    assert code == 0
    assert gc.isenabled()
    gc.collect()
    assert garbage() is None


def test_a_child_survives_the_warning_of_a_preemption():
    with SignalCatcher():
        assert exit_code_of_child(signal.raise_signal, signal.SIGUSR1) == 0


def test_a_child_of_a_watched_process_can_have_its_own_watchdog():
    def watch():
        assert Watchdog.current is None
        own = Watchdog(100)
        own.start()
        own.stop()

    watchdog = Watchdog(100)
    watchdog.start()
    code = exit_code_of_child(watch)
    watchdog.stop()
    assert code == 0


def test_the_import_alone_does_not_change_how_children_end():
    result = subprocess.run([sys.executable, "-c", FORKING_SCRIPT], capture_output=True, text=True)
    assert result.stdout.count("exit handler") == 2
