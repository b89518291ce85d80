from __future__ import annotations

import gc
import importlib
import os
import re
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import settings

from nnlo.runtime.alarm import alarm_scope
from nnlo.runtime.held_signal import take_held_signal
from nnlo.runtime.threads import allowed_cores
from tests.mpi.forked import list_blanks
from tests.mpi.launch import IMPLEMENTATIONS, available
from tests.support.file_seconds import FileSeconds
from tests.support.log_reset import reset_log
from tests.support.sampling import find_left_out
from tests.support.scheduling import Scheduling, set_priority
from tests.support.tiers import find_quick, imports_extra, list_params
from tests.support.trackers import keep_trackers_offline

# Failed assertions of shared helpers show their values too.
for helpers in (Path(__file__).parent / "support").glob("*.py"):
    if f"tests.support.{helpers.stem}" not in sys.modules:
        pytest.register_assert_rewrite(f"tests.support.{helpers.stem}")

# On a busy machine, any example may take long.
settings.register_profile("patient", settings(), deadline=None)
settings.load_profile("patient")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--device", help="the accelerator that trainings use: standin, or a real one such as cuda")
    parser.addoption("--tier", choices=("quick", "slow"), help="only the tests of `make test`, or only the others")
    parser.addoption("--first-rows", action="store_true", help="of the conformance table, some modes' first rows")
    parser.addoption("--all-cases", action="store_true", help="also tests marked `sweep`, and all of `sampled` ones")
    parser.addoption("--file-seconds", action="store_true", help="print the seconds of each file, the dearest first")


def pytest_configure(config: pytest.Config) -> None:
    """Data that someone prepared on this machine are not read: runs without --train-data would train on them."""
    gc.disable()  # until the tests are collected
    # Tests run side by side, and a library's idle threads spin on the core of another test.
    os.environ["OMP_NUM_THREADS"] = "1"
    os.fsync = _skip_fsync
    keep_trackers_offline()
    if config.getoption("--file-seconds"):
        config.pluginmanager.register(FileSeconds())
    if config.getoption("--device") == "standin":
        importlib.import_module("tests.support.standin")
    elif config.getoption("--device"):
        os.environ["NVIDIA_TF32_OVERRIDE"] = "0"  # cuDNN would round too much for comparisons with the CPU
    if not hasattr(config, "workerinput"):
        home = tempfile.TemporaryDirectory(prefix="nnlo-tests-")
        config.add_cleanup(home.cleanup)
        os.environ["NNLO_DATA"] = home.name


def _skip_fsync(descriptor: int) -> None:
    """Thousands of checkpoints need not wait for the disk: test_checkpoint_store.py simulates the loss of power."""
    os.fstat(descriptor)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop() -> None:
    """Modules and tests stay to the end; to search them for cycles would take most of a second, again and again."""
    gc.freeze()
    gc.set_threshold(10_000)
    gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_module = any(map(collection_path.match, config.getini("python_files")))
    if config.getoption("--tier") == "quick" and is_module and imports_extra(collection_path):
        return True
    return None


@pytest.hookimpl(tryfirst=True)  # before -k and -m, which must not change the first test of a group
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Thins out the tests that are marked `sampled` or `sweep`, and keeps those of the tier."""
    rows = {item: list_params(item).get("row") for item in items if "conformance" in item.path.parts}
    rows = {item: row for item, row in rows.items() if row is not None}
    if config.getoption("--first-rows"):
        first = {}
        _deselect(config, items, {item for item, row in rows.items() if first.setdefault(row.mode, row) is not row})
        for item in rows:
            item.add_marker(pytest.mark.sampled(4), append=False)
    if not config.getoption("--all-cases"):
        _deselect(config, items, find_left_out(items))
    if tier := config.getoption("--tier"):
        quick = find_quick(items)
        _deselect(config, items, set(items) - quick if tier == "quick" else quick)
    for item, row in rows.items():
        if config.getoption("--device") and row.options.get("hogwild"):
            item.add_marker(pytest.mark.skip(reason="--hogwild is refused on a device"))


def _deselect(config: pytest.Config, items: list[pytest.Item], left_out: set[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """A quick test that skips for lack of a package would never run, since the slow tier leaves it out."""
    report = yield
    is_quick = item.config.getoption("--tier") == "quick"
    if is_quick and report.skipped and re.search("could not import|not installed", str(report.longrepr)):
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[2]}: mark the test `slow`"
    return report


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """One process for each core, and one for the tests that launch ranks."""
    cores = len(allowed_cores())
    return cores if config.getoption("--device") else cores + 1


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling | None:
    """In place of xdist's default."""
    return Scheduling(config, log) if config.getoption("dist") == "load" else None


@pytest.hookimpl(tryfirst=True)  # before fixtures start processes
def pytest_runtest_setup(item: pytest.Item) -> None:
    if hasattr(item.config, "workerinput"):
        set_priority(item.nodeid)


@pytest.fixture(autouse=True, scope="module")
def freeze_survivors() -> None:
    """Trainings search the heap, which would grow by all that earlier tests have imported and cached."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def forget_standin_use(request: pytest.FixtureRequest) -> None:
    """Each test has to choose the stand-in anew before nnlo's commands may use it, and finds it unspoiled."""
    if request.config.getoption("--device") == "standin":
        importlib.import_module("tests.support.standin.first_use").forget_use()
        importlib.import_module("tests.support.standin.asserts").forget_assert()


@pytest.fixture(autouse=True, scope="session")
def share_alarm_process() -> Iterator[None]:
    """Thousands of trainings need not start a process each: test_process_state.py checks that it ends."""
    with alarm_scope():
        yield


@pytest.fixture(autouse=True, scope="session")
def handle_ctrl_c() -> None:
    """Tests raise SIGINT, which is ignored in whatever a shell starts in the background."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def steady_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, a run saves the epochs that take long enough. A busy machine must not add checkpoints to a test."""
    monkeypatch.setattr("nnlo.checkpoint.checkpointer._FIRST_SECONDS", 2.0)


@pytest.fixture(autouse=True, scope="session")
def trust_own_pt_files() -> Iterator[None]:
    """With the lowest torch too, the tests load the .pt files that they write. test_unsafe_torch.py has the refusal."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nnlo.tensors.pt_files.SAFE_TORCH", "2.0")
        yield


@pytest.fixture(autouse=True)
def forget_held_signal() -> None:
    """A signal that has come too late for a training of one test must not stop a training of the next."""
    take_held_signal()


@pytest.fixture(autouse=True)
def fresh_log() -> None:
    reset_log()


@pytest.fixture(autouse=True)
def seeded_torch() -> None:
    """A model that a test builds has the same weights, whichever tests have run before it in this process."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


@pytest.fixture(autouse=True, scope="module")  # for the trainings in a module's fixtures too
def blank_curves() -> Iterator[list[tuple[ModuleType, str, Any]]]:
    """Runs in this process leave blank pictures, since each takes a second to draw. Yields what is replaced."""
    originals = []
    with pytest.MonkeyPatch.context() as patch:
        for module, name, blank in list_blanks():
            originals.append((module, name, getattr(module, name)))
            patch.setattr(module, name, blank)
        yield originals


@pytest.fixture(autouse=True)
def real_curves(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, blank_curves: list) -> None:
    if request.node.get_closest_marker("curves"):
        for module, name, original in blank_curves:
            monkeypatch.setattr(module, name, original)


@pytest.fixture(params=IMPLEMENTATIONS)
def mpi(request: pytest.FixtureRequest) -> str:
    """The name of an MPI: a test that takes it runs once for each, and skips where one is not installed."""
    if request.param not in available():
        pytest.skip(f"{request.param} is not installed in {IMPLEMENTATIONS[request.param].prefix}: run make test-slow")
    return str(request.param)


@pytest.fixture
def parts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, ModuleType]]:
    """The modules of benchmarks/ that a test module lists in NAMES, by their names without the folder."""
    names = request.module.NAMES
    monkeypatch.syspath_prepend(Path(__file__).parents[1] / "benchmarks")
    yield {name.rpartition(".")[2]: importlib.import_module(name) for name in names}
    for name in list(sys.modules):
        if name in names or name.partition(".")[0] in ("helpers", "studies"):
            del sys.modules[name]


@pytest.fixture(scope="module")
def much_data() -> Iterator[None]:
    """Files are read again in every epoch, since no data are small enough to stay in memory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)
        yield
