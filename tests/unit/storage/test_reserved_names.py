"""Jobs that reserve the names of files: one has each name at a time, and none leaves a file behind."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psutil
import pytest

from nnlo.errors import OptionsError
from nnlo.storage.io import reserved_names
from nnlo.storage.io.reserved_names import reserve_files

ADVICE = "name another --output"


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    monkeypatch.setattr(reserved_names, "LOCK_SECONDS", 0.3)


def test_a_name_is_refused_only_while_another_job_has_it(tmp_path):
    out = tmp_path / "out"
    with ExitStack() as first:
        reserve_files([out / "a", out / "sub" / "b"], ADVICE, first)
        with ExitStack() as other_names:
            reserve_files([out / "b", out / "sub" / "a"], ADVICE, other_names)
        (tmp_path / "link").symlink_to(out / "sub")
        refusal = rf"link/b: another job is writing there \(process {os.getpid()} on \S+\): end it, or {ADVICE}$"
        with ExitStack() as second, pytest.raises(OptionsError, match=refusal):
            reserve_files([tmp_path / "link" / "c", tmp_path / "link" / "b"], ADVICE, second)
    with ExitStack() as later:
        reserve_files([out / "sub" / "b"], ADVICE, later)
    assert os.listdir(tmp_path) == ["link"]


def test_of_jobs_that_begin_together_one_goes_on(tmp_path, monkeypatch):
    monkeypatch.setattr(reserved_names, "LOCK_SECONDS", 0.8)
    together = threading.Barrier(3)

    def reserve(_):
        with ExitStack() as stack:
            together.wait()
            try:
                reserve_files([tmp_path / "a"], ADVICE, stack)
            except OptionsError:
                return False
            finally:
                together.wait()
            return True

    with ThreadPoolExecutor(3) as jobs:
        assert sum(jobs.map(reserve, range(3))) == 1
    assert os.listdir(tmp_path) == []


def test_many_folders_take_one_open_file(tmp_path):
    before = psutil.Process().num_fds()
    with ExitStack() as stack:
        reserve_files([tmp_path / str(number) / "a" for number in range(30)], ADVICE, stack)
        assert psutil.Process().num_fds() <= before + 2  # a heartbeat has a second one for a moment


def test_a_file_in_place_of_the_folder_is_wrong_use(tmp_path):
    (tmp_path / "out").touch()
    with ExitStack() as stack, pytest.raises(OptionsError, match=r"--output \S+/out: cannot write there"):
        reserve_files([tmp_path / "out" / "a"], ADVICE, stack)
