"""nnlo never runs two calls of `load_data` at once, and no nested call or fork waits for ever."""

import multiprocessing
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from nnlo import Data

ROWS = 4
#: A second call would begin within this time if nothing held it back. A busy machine can only hide an overlap.
OVERLAP_SECONDS = 0.1


class Files(Data):
    """Calls a function within each `load_data`."""

    def __init__(self, within=lambda: None):
        super().__init__(ROWS)
        self.set_file_names(["a"])
        self.within = within

    def load_data(self, file):
        self.within()
        return np.ones((ROWS, 2)), np.arange(ROWS)


class OwnBatches(Files):
    def generate_data(self):
        yield from map(self.load_data, self.file_names)


class BatchesOfAThread(Files):
    def generate_data(self):
        batches = super().generate_data()
        with ThreadPoolExecutor(1) as pool:
            yield from pool.submit(list, batches).result(timeout=60)


READS = {
    "rows": lambda within: Files(within).read_rows("a", 0, 2),
    "spans": lambda within: Files(within).read_spans("a", [(0, 1), (2, 3)]),
    "count": lambda within: Files(within).count_data(),
    "batches": lambda within: list(Files(within).checked_batches()),
    "own batches": lambda within: list(OwnBatches(within).checked_batches()),
    "batches of a thread": lambda within: list(BatchesOfAThread(within).checked_batches()),
}


@pytest.mark.parametrize("read", list(READS))
def test_a_second_call_waits_for_the_first(read):
    has_begun = threading.Event()
    overlaps = []
    with ThreadPoolExecutor(1) as pool:
        second = []

        def start_second():
            second.append(pool.submit(READS[read], has_begun.set))
            overlaps.append(has_begun.wait(OVERLAP_SECONDS))

        READS["rows"](start_second)
        second[0].result()
    assert overlaps == [False]
    assert has_begun.is_set()


def test_another_thread_loads_between_two_batches():
    batches = OwnBatches().checked_batches()
    next(batches)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(Files().count_data).result(timeout=60) == ROWS


def test_load_data_may_read_other_data():
    counts = []

    def read_others():
        counts.append(Files().count_data())
        with ThreadPoolExecutor(1) as pool:
            counts.append(len(pool.submit(Files().load_data, "a").result(timeout=60)[1]))

    assert Files(read_others).count_data() == ROWS
    assert counts == [ROWS, ROWS]


def test_a_child_loads_although_another_thread_was_loading_at_the_fork():
    child = multiprocessing.get_context("fork").Process(target=Files().count_data)

    def fork_in_another_thread():
        thread = threading.Thread(target=child.start)
        thread.start()
        thread.join()

    Files(fork_in_another_thread).count_data()
    child.join(60)
    child.kill()
    assert child.exitcode == 0


def test_a_child_that_returns_from_load_data_ends_there():
    children = []
    assert Files(lambda: children.append(os.fork())).count_data() == ROWS
    assert os.waitpid(children[0], 0)[1] == 0
