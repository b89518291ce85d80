"""Searches of a function, with a dispatcher and one block of all other ranks."""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import nullcontext, suppress

import pytest

import nnlo
from nnlo.errors import Preempted
from nnlo.logs import WARNED_ONCE, warn_once
from nnlo.optimize.function import trainer
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, batches, classify, dataset, network, train, warnings_of_nnlo
from tests.support.manual_clock import replace_clock
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(4,), seconds=60, sampled=True)


def search(comm, objective, count, **options):
    """Trials with x = 0, 1, ..."""
    options = {"block_size": comm.size - 1, "hyper_opt": "grid", "max_failures": count, "verbose": False} | options
    points = [{"x": x} for x in range(count)]
    return nnlo.search(objective, {"x": list(range(count))}, comm=comm, points_to_evaluate=points, **options)


def column(result, name):
    return [row[name] for row in result.trials]


def score(model):
    return classify(model, dataset()[:]).item()


def body_each_trial_is_a_distributed_training_also_after_an_earlier_run(comm):
    def objective(trial):
        model = network()
        train(nnlo.init(verbose=False), model, batches(5), epochs=1 + trial.params["x"])
        assert len(nnlo.predict(model, dataset()[:][0])) == 45
        return score(model)

    with nnlo.init(comm=comm, verbose=False) as earlier:
        train(earlier, network(), batches(5), epochs=1)
    result = search(comm, objective, 2)
    assert earlier.mean(1.0) == 1
    earlier._disconnect()
    for epochs, value in enumerate(column(result, "value"), 1):
        model = network()
        train(Alone(), model, batches(5 * (comm.size - 1)), epochs=epochs)
        assert value == pytest.approx(score(model), abs=1e-6)


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "dsgd"])
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_an_exception_anywhere_in_a_loop_fails_only_its_trial(comm, mode, transport):
    faults = [None, ("before", 1), ("set-up", 0), ("step", 0), ("step", 1), ("after", 1), None]
    resources = []

    def objective(trial):
        def fail(place):
            if faults[trial.number] == (place, trial.comm.rank):
                raise ValueError(place)

        resources.append((threading.active_count(), len(os.listdir("/proc/self/fd"))))
        model = network()
        fail("before")
        run = nnlo.init(mode=mode, transport=transport, verbose=False)
        with run if trial.number % 2 else nullcontext():
            fail("set-up")
            train(run, model, batches(5), each_step=lambda batch: run.step == 4 and fail("step"))
        fail("after")
        return run.mean(score(model))

    result = search(comm, objective, len(faults))
    assert column(result, "status") == ["failed" if fault else "done" for fault in faults]
    for (place, rank), reason in zip(faults[1:-1], column(result, "reason")[1:-1], strict=True):
        assert reason.startswith(f"rank {rank} of the block: ValueError: {place} in ")
    assert result.trials[0]["value"] == result.trials[-1]["value"]
    assert comm.rank == 0 or all(last <= first for first, last in zip(resources[1], resources[-1], strict=True)), (
        resources
    )


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
@pytest.mark.parametrize("master_trains", [False, True])
def body_fit_fails_or_is_pruned_by_a_callback(comm, transport, master_trains):
    def objective(trial):
        class Report(nnlo.Callback):
            def on_epoch_end(self, epoch, logs):
                trial.report(trial.number == 2)

        def step(model, batch):
            calls.append(None)
            if trial.number == 1 and trial.comm.rank == 1 and len(calls) == 12:
                raise ValueError("in a step")
            return classify(model, batch)

        calls = []
        model = network()
        options = {"mode": "allreduce", "master_trains": True} if master_trains else {"synchronous": True}
        options |= {"epochs": 4, "transport": transport, "verbose": False}
        nnlo.fit(model, batches(5), step=step, callbacks=[Report()], **options)
        return score(model)

    result = search(comm, objective, 4, pruner="median:min_trials=1")
    assert column(result, "status") == ["done", "failed", "pruned", "done"]
    assert "ValueError: in a step" in result.trials[1]["reason"]
    assert result.trials[0]["value"] == result.trials[3]["value"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("on_all", [True, False])
def body_a_pruned_loop_stops_on_all_ranks(comm, on_all):
    stops = []

    def objective(trial):
        def report(batch):
            try:
                if on_all or run.is_main:
                    trial.report(trial.number == 1)
            except nnlo.TrialPruned:
                stops.append(run.step)
                raise

        with nnlo.init(verbose=False) as run:
            train(run, network(), batches(5), each_step=report)

    result = search(comm, objective, 3, pruner="median:min_trials=1,grace=4")
    assert column(result, "status") == ["done", "pruned", "done"]
    assert stops == [3] * (comm.rank == 1 or (on_all and comm.rank > 0))


def body_no_call_of_the_trials_communicator_waits_for_a_rank_that_has_left(comm):
    def objective(trial):
        group = trial.comm.Split(0)
        calls = [trial.comm.barrier, lambda: group.allreduce(1), lambda: group.recv(source=1)]
        calls += [lambda: group.send(bytes(1 << 20), 1), trial.comm.Barrier]
        if trial.number == len(calls):
            return group.allreduce(trial.comm.bcast(10 + trial.comm.rank))
        if trial.comm.rank != 1:
            calls[trial.number]()
        elif trial.number < 4:
            raise SystemExit(3)

    result = search(comm, objective, 6)
    assert column(result, "status") == ["failed"] * 5 + ["done"]
    assert "waits for a rank that has returned" in result.trials[4]["reason"]
    assert result.best_value == 10 * (comm.size - 1)


def body_an_error_that_has_broken_the_training_fails_the_trial_even_if_it_is_caught(comm):
    def objective(trial):
        with suppress(Exception), nnlo.init(verbose=False) as run:
            train(run, network(), batches(5), each_step=lambda batch: 1 / (trial.number + run.worker))
        return trial.number

    result = search(comm, objective, 2)
    assert "ZeroDivisionError" in result.trials[0]["reason"]
    assert result.best_value == 1


def body_a_rank_that_hangs_is_interrupted(comm):
    def objective(trial):
        if trial.number == 0:
            clock.advance(1001)
        if trial.number == 0 and trial.comm.rank == 1:
            time.sleep(1000)
        return trial.comm.allreduce(1)

    with replace_clock(trainer) as clock:
        result = search(comm, objective, 2, trial_timeout=1000)
    assert column(result, "status") == ["failed", "done"]


def body_what_cannot_work_in_a_block_is_refused(comm):
    calls = [{"mode": "downpour"}, {"process_group": True}, {"comm": comm}, {}]
    result = search(comm, lambda trial: nnlo.init(**calls[trial.number]).num_workers, 4)
    for reason, fix in zip(
        column(result, "reason"), ["use nnlo.fit", "drop process_group", "trial.comm"], strict=False
    ):
        assert fix in reason
    assert result.best_value == comm.size - 1


def body_results_that_do_not_count_are_named(comm):
    def objective(trial):
        if trial.number:
            if trial.comm.rank == 1:
                trial.report(5)
            trial.comm.barrier()
        return trial.comm.rank

    warn_once.cache_clear()
    WARNED_ONCE.clear()
    with warnings_of_nnlo() as warnings:
        assert column(search(comm, objective, 2), "value") == [0, 0]
    for text in ("different results", "block_size=1", "another rank has made more"):
        assert (text in "".join(warnings)) == (comm.rank == 1)


def body_the_trials_communicator_joins_a_validation(comm):
    def objective(trial):
        run = nnlo.init(verbose=False)
        train(run, network(), batches(5), epochs=1)
        return trial.comm.allreduce(sum(len(batch[0]) for batch in run.prepare(batches(4))))

    with warnings_of_nnlo() as warnings:
        assert search(comm, objective, 1).best_value == 45
    assert warnings == []


def body_blocks_have_one_rank_by_default(comm):
    result = nnlo.search(lambda trial: trial.comm.size, {"x": (0.0, 1.0)}, comm=comm, trials=4, verbose=False)
    assert column(result, "value") == [1] * 4


def body_a_signal_ends_the_search_with_its_result_and_it_resumes(comm):
    def objective(trial):
        if trial.number == 1 and is_first_job and trial.comm.rank == 1:
            signal.raise_signal(signal.SIGUSR1)
            time.sleep(1000)
        return trial.comm.bcast(-trial.number)

    with shared_folder(comm) as folder:
        is_first_job = True
        with pytest.raises(Preempted, match="SIGUSR1") as caught:
            search(comm, objective, 3, checkpoint=folder, opt_restore=True)
        assert caught.value.result.best_params == {"x": 0}
        is_first_job = False
        assert column(search(comm, objective, 3, checkpoint=folder, opt_restore=True), "value") == [0, -1, -2]
