"""A finished run frees what it held without a garbage collection, and a long validation is no stall."""

import gc
import time
import weakref
from contextlib import contextmanager
from functools import partial
from unittest import mock

import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.loop.run import separate_runs
from nnlo.model.spec import ModelSpec
from nnlo.runtime import clock
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(2,), seconds=120, sampled=True)

X = torch.linspace(-1, 1, 128).view(32, 4)
Y = (X.sum(1) > 0).long()


class Watch(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.model(X)


def make_loader(batch=8):
    return DataLoader(TensorDataset(X, Y), batch)


def fit(comm, model, optimizer, /, **options):
    options = {"optimizer": optimizer, "callbacks": [Watch()], "restore_best_weights": True} | options
    nnlo.fit(model, (X, Y), (X, Y), batch=8, epochs=1, comm=comm, verbose=False, **options)


def manage(comm, model, optimizer):
    builder = nnlo.ModelPytorch(comm, ModelSpec("linear", "a test", lambda: model))
    options = {"callbacks": [Watch()], "output": None}
    manager = nnlo.MPIManager(comm, make_loader(), nnlo.Algo("adam"), builder, 1, None, None, **options)
    manager.train()
    assert manager.callbacks[0].manager is manager


def evaluate(comm, model, optimizer):
    nnlo.evaluate(model, (X, Y), comm=comm)


def loop(comm, model, optimizer, validate=None, **options):
    run = nnlo.init(comm=comm, verbose=False, callbacks=[Watch()], **options)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    *_, loader, val_loader = run.prepare(model, optimizer, scheduler, make_loader(2), make_loader(1))
    for _ in run.epochs(1):
        for step, (x, y) in enumerate(loader):
            optimizer.zero_grad()
            run.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            if validate:
                validate(run, step, val_loader)
        scheduler.step()
    return run


CALLS = {
    "split": partial(fit, split_batches=True),
    "server": partial(fit, mode="downpour"),
    "gossip": partial(fit, mode="dsgd", optimizer=None),
    "manager": manage,
    "evaluate": evaluate,
    "split-loop": partial(loop, split_batches=True),
    "local-loop": partial(loop, mode="local"),
    "gossip-loop": partial(loop, mode="dsgd"),
}


@contextmanager
def without_collections():
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def holds_soon(condition):
    """A background thread lets go of its last task only after the result."""
    deadline = time.monotonic() + 5
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.01)
    return condition()


def call_and_drop(call, comm):
    """Return whether the model and the optimizer are freed, even while a loop's script still has its run."""
    model = nn.Linear(4, 2)
    optimizer = torch.optim.Adam(model.parameters())
    references = [weakref.ref(item) for item in (model, model.weight, optimizer)]
    with separate_runs():
        run = call(comm, model, optimizer)
        del model, optimizer
        is_freed = holds_soon(lambda: all(reference() is None for reference in references))
        assert run is None or run.sum(1) == run.num_workers
    return is_freed


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", CALLS)
def body_a_finished_run_frees_what_it_held(comm, name):
    from mpi4py import MPI

    torch.optim.Adam(nn.Linear(1, 1).parameters()).step()  # torch's imports leave cycles around the caller's frames
    for ranks in (MPI.COMM_SELF, comm):
        call_and_drop(CALLS[name], ranks)
        descriptors = psutil.Process().num_fds()
        with without_collections():
            assert call_and_drop(CALLS[name], ranks)
            assert holds_soon(lambda most=descriptors: psutil.Process().num_fds() <= most)


def body_a_kept_callback_keeps_its_model(comm):
    model = nn.Linear(4, 2)
    callback = Watch()
    fit(comm, model, "adam", callbacks=[callback], split_batches=True)
    if comm.rank == 0:
        assert callback.manager.model is model
        assert len(callback.manager.history["epochs"]) == 1


@pytest.mark.parametrize("mode", ["allreduce", "local"])
def body_a_long_validation_between_steps_is_no_stall(comm, mode):
    skipped = []
    read = clock._clock.read

    def validate(run, step, loader):
        skipped.append(10)  # short steps would not be reported one by one
        with torch.no_grad():
            for _ in loader if step == 5 else ():
                skipped.append(500)
                run.barrier()

    model = nn.Linear(4, 2)
    options = {"mode": mode, "stall_timeout": 1000} | ({"sync_every": 1} if mode == "local" else {})
    with mock.patch.object(clock._clock, "read", lambda: read() + sum(skipped)), separate_runs():
        run = loop(comm, model, torch.optim.SGD(model.parameters(), 0.1), validate, **options)
        assert run.finish()["epochs"][0]["samples"] == len(X)
    assert sum(skipped) > 8000
