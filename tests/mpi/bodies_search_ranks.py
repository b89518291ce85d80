"""Searches on 1 to 8 ranks: their values, their GPUs, and what they say of their ranks."""

from __future__ import annotations

import functools
import io
import logging
import os
import signal
from contextlib import contextmanager, redirect_stderr
from unittest import mock

import pytest
from mpi4py import MPI

import nnlo
from nnlo import logs
from nnlo.comm.virtual.local import LocalWorld
from nnlo.errors import OptionsError, Preempted
from nnlo.manager import devices
from nnlo.optimize import optimize
from nnlo.optimize.launch import assign_device
from nnlo.optimize.python.config import PythonSearchConfig
from nnlo.resolve.early_device import take_device_early
from nnlo.resolve.fit import build_fit_manager
from nnlo.resolve.training import training_options
from tests.mpi.bodies import bodies_test
from tests.support.jobs import meet
from tests.support.loops import warnings_of_nnlo
from tests.support.rank_files import shared_folder
from tests.support.search_calls import TRAIN, VAL, build, check_best_model, column

test = bodies_test(ranks=(9,), seconds=120, others=())

SPACE = {"width": [3, 8], "lr": [0.01, 0.1]}
GRID = {"hyper_opt": "grid", "epochs": 2, "batch": 25, "seed": 1, "verbose": False}
SPLIT = {**GRID, "split_batches": True}


def on_first_ranks(comm, ranks, work):
    """Call `work` with a communicator of so many ranks, while the others sleep."""
    part = comm.Split(0 if comm.rank < ranks else MPI.UNDEFINED)
    if part != MPI.COMM_NULL:
        work(part)
    meet(comm)


@functools.cache
def values_of_one_process(folds=1):
    data = (TRAIN, VAL) if folds == 1 else (TRAIN,)
    return column(nnlo.search(build, SPACE, *data, n_fold=folds, comm=LocalWorld(2), **SPLIT), "value")


def check_values(comm, result, folds=1):
    assert column(result, "status") == ["done"] * 4
    if comm.rank == 0:
        assert column(result, "value") == pytest.approx(values_of_one_process(folds), rel=1e-5)


# Values.


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("ranks", "size"), [(ranks, size) for ranks in range(1, 9) for size in (None, *range(2, ranks + 1))]
)
def body_with_split_batches_a_grid_has_the_values_of_one_process(comm, ranks, size):
    def search(part):
        result = nnlo.search(build, SPACE, TRAIN, VAL, block_size=size, comm=part, **SPLIT)
        check_values(part, result)
        check_best_model(result)

    on_first_ranks(comm, ranks, search)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("ranks", "size"), [(8, 4), (6, 4), (4, None)])
def body_unequal_blocks_give_the_same_folds(comm, ranks, size):
    def search(part):
        check_values(part, nnlo.search(build, SPACE, TRAIN, n_fold=2, block_size=size, comm=part, **SPLIT), folds=2)

    on_first_ranks(comm, ranks, search)


class Preempter(nnlo.Callback):
    """While it is armed, it signals its rank after each trial's first epoch."""

    is_armed = False

    def on_epoch_end(self, epoch, logs):
        if self.is_armed:
            os.kill(os.getpid(), signal.SIGUSR1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("before", "after"),
    [((8, 4), (5, 3)), ((4, 2), (8, 3)), ((4, None), (3, None)), ((6, 6), (1, None)), ((1, None), (8, 4))],
)
def body_a_grid_keeps_its_values_when_it_resumes_on_other_ranks(comm, before, after):
    def search(part, size):
        options = {"checkpoint": folder, "opt_restore": True, "callbacks": [Preempter()], **SPLIT}
        return nnlo.search(build, SPACE, TRAIN, VAL, block_size=size, comm=part, **options)

    def begin(part):
        with mock.patch.object(Preempter, "is_armed", True), pytest.raises(Preempted):
            search(part, before[1])
        assert list(folder.glob("trial-0*/*")), "a trial is to resume from its checkpoint"

    with shared_folder(comm) as folder:
        on_first_ranks(comm, before[0], begin)
        on_first_ranks(comm, after[0], lambda part: check_values(part, search(part, after[1])))


@pytest.mark.parametrize(
    ("options", "sizes"), [({}, {1}), ({"block_size": 2, "split_batches": True}, {1, 2})], ids=["default", "split"]
)
def body_managers_of_the_user_train_on_an_even_number_of_ranks(comm, options, sizes):
    seen = set()

    def build_manager(block, parameters, **given):
        seen.add(1 if block is None else block.size)
        assert given.get("split_batches") == options.get("split_batches")
        settings = {"epochs": 1, "mode": "allreduce", "verbose": False, **parameters, **given}
        return build_fit_manager(training_options(), settings, build(), (TRAIN, VAL), block)

    def search(part):
        result = optimize(part, build_manager, {"lr": [0.01, 0.1]}, searcher="grid", **options)
        assert set().union(*part.allgather(seen)) == sizes
        assert result is None or [str(trial.status) for trial in result.trials.values()] == ["done"] * 2
        with pytest.raises(OptionsError, match="4 ranks are not a dispatcher and blocks of 2"):
            optimize(part, build_manager, {"lr": [0.1]}, block_size=2)

    on_first_ranks(comm, 4, search)


# What a search says.


@contextmanager
def collect_log(rank):
    """Yields a stream with this rank's lines as a log file has them."""
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(logs._LineFormatter(rank))
    level = logs.LOG.level
    logs.LOG.setLevel(logging.INFO)
    try:
        with mock.patch.object(logs.LOG, "handlers", [handler]):
            yield handler.stream
    finally:
        logs.LOG.setLevel(level)


def body_default_pairs_are_counted_warned_of_and_named_in_the_log(comm):
    def search(part):
        with collect_log(part.rank) as log:
            nnlo.search(build, {"width": [4]}, TRAIN, VAL, comm=part, **GRID)
        lines = [line.split(" s  ", 1)[1] for line in log.getvalue().splitlines()]
        if part.rank == 0:
            assert lines[:2] == [
                "rank 0  computes on the CPU",
                "rank 0  build: a dispatcher and 1 block of 2 ranks, 1 trial; 1 of 3 ranks computes gradients",
            ]
            [warning] = [line for line in lines if "warning" in line]
            assert "give block_size=1 to train" in warning and "give `split_batches` to let" in warning, warning
        else:
            assert {line.split()[0] for line in lines} == {"master" if part.rank == 1 else "worker"}

    on_first_ranks(comm, 3, search)


def body_a_search_of_a_function_counts_its_ranks_and_names_the_sizes_that_fit(comm):
    def search(part):
        with mock.patch.object(logs.LOG, "isEnabledFor", lambda level: False), redirect_stderr(io.StringIO()) as screen:
            nnlo.search(lambda trial: 0.0, {"x": [1, 2]}, comm=part)
        devices = "nnlo: computes on the CPU\n"
        counts = "nnlo: objective: a dispatcher and 3 blocks of 1 rank, 2 trials; 2 of 4 ranks call the function; "
        assert part.rank or screen.getvalue().startswith(f"{devices}{counts}there are fewer trials than blocks")
        with pytest.raises(OptionsError, match=r"or give block_size=1 or 3$"):
            nnlo.search(lambda trial: 0.0, {"x": [1, 2]}, block_size=2, comm=part)

    on_first_ranks(comm, 4, search)


# GPUs.

SPLITS = {"split_batches": True}
MASTER_GPU = {"master_gpu": True}
#: The GPUs of each host, the options, and each rank's GPU (- for none), with a space between hosts.
SEARCH_GPUS = [
    (4, {"block_size": 1}, "-0123"),
    (4, {}, "-012"),
    (4, {}, "-2031"),
    (2, {}, "-0011"),
    (4, {"block_size": 3}, "-001123"),
    (4, {"block_size": 3, **MASTER_GPU}, "-001123"),
    (4, {"block_size": 2, **SPLITS}, "-0123"),
    (4, {"block_size": 2, **SPLITS, **MASTER_GPU}, "-0123"),
    (4, {"block_size": 2, "mode": "allreduce", "master_trains": True}, "-0123"),
    (4, {"block_size": 2, "mode": "allreduce"}, "-2031"),
    (4, {"block_size": 1, **MASTER_GPU}, "-0123"),
    (4, {"block_size": 4, **SPLITS}, "-012 0123"),
    (4, {"block_size": 4, **SPLITS}, "-0123 0123"),
    (4, {"block_size": 3, **SPLITS}, "-012 0123"),
    (4, {"block_size": 4, "n_fold": 2, **SPLITS}, "-0123"),
    (4, {"block_size": 6, "n_fold": 2}, "-001123"),
    (2, {"block_size": 4, "n_fold": 2}, "-0011 0011"),
    (2, {"block_size": 5, "n_masters": 3}, "-0-0-1"),
    (2, {"block_size": 4, "n_servers": 2}, "-0-01"),
    (2, {"block_size": 3, "n_processes": 2}, "-001"),
    (4, {"block_size": 3, "hogwild": True}, "----"),
]
TRAINING_GPUS = [
    (4, {}, "00123"),
    (4, {}, "3012 0123"),
    (4, MASTER_GPU, "00123"),
    (4, SPLITS, "0123 0123"),
    (4, {**SPLITS, **MASTER_GPU}, "0123"),
    (4, {"mode": "local", "master_trains": True}, "0123"),
    (2, {"n_masters": 3}, "0-0-1"),
    (2, {"n_servers": 2}, "0-01"),
    (4, {"n_processes": 2}, "00123"),
]


def check_gpus(comm, gpus, expected, assign):
    """Check what `assign` gives each rank if it sees all GPUs of its host, and if it sees only the expected one."""
    places = [(host, gpu) for host, text in enumerate(expected.split()) for gpu in text]

    def check(part):
        host, gpu = places[part.rank]
        for mask, count, number in (("", gpus, gpu), (gpu, int(gpu != "-"), "0")):
            visible = devices.VisibleDevices(f"host{host}", mask, count)
            with (
                mock.patch.object(devices.VisibleDevices, "own", return_value=visible),
                mock.patch.object(devices, "device_identity", return_value=f"{host} {gpu}"),
                mock.patch.object(devices, "device_name", return_value="A100"),
                mock.patch.object(devices, "use_device"),
                mock.patch.object(devices, "_trained_device", "cpu"),
                mock.patch.object(devices, "warn_once") as warn,
            ):
                device = assign(part)
            assert part.allgather(device == ("cpu" if gpu == "-" else f"cuda:{number}")) == [True] * part.size, device
            assert not warn.called, "workers share a GPU"

    on_first_ranks(comm, len(places), check)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("gpus", "options", "expected"), SEARCH_GPUS)
def body_each_worker_of_a_search_has_its_own_gpu(comm, gpus, options, expected):
    def assign(part):
        data = (TRAIN, None if "n_fold" in options else VAL)
        with warnings_of_nnlo():
            config = PythonSearchConfig(build, SPACE, data, None, part, options)
        arguments, _ = assign_device(part, config.blocks, config.devices, config.roles)
        return arguments["device"]

    check_gpus(comm, gpus, expected, assign)


@pytest.mark.parametrize(("gpus", "options", "expected"), TRAINING_GPUS)
def body_each_worker_of_a_training_has_its_own_gpu(comm, gpus, options, expected):
    check_gpus(comm, gpus, expected, lambda part: take_device_early(part, [options]))
