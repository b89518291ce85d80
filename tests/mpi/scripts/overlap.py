"""Trainings whose backward pass stops halfway, while sums are under way. Each rank counts as a host.

The arguments are the device, and the function of this file to run with its arguments.
"""

import sys
import threading
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm import world_comm
from nnlo.comm.mpi.collectives import MpiGroup
from nnlo.comm.mpi.progress import ProgressEngine
from nnlo.model.backward.gradient_tracker import GradientTracker

DEVICE = sys.argv[1]
STEPS = 3
#: Of the current step, the long collectives; of the current training, its backward passes and a second thread's polls.
sums = []
passes = []
polls = []


def spy(owner, name, note):
    method = getattr(owner, name)

    def noted(*arguments):
        result = method(*arguments)
        note(result, *arguments)
        return result

    setattr(owner, name, noted)


def note_sum(request, group, memory, *_):
    if memory.nbytes > 10_000:
        sums.append(request)


def note_poll(*_):
    if threading.current_thread() is not threading.main_thread():
        polls.append(None)


class Halfway(nn.Module):
    """Calls `pause` in each backward pass after the first, from which on buckets leave early."""

    def __init__(self, pause):
        super().__init__()
        self.pause = pause

    def forward(self, x):
        sums.clear()
        if x.requires_grad and passes and self.pause:
            x.register_hook(lambda _: self.pause())
        return x


def build(pause=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(100, 300), Halfway(pause), nn.Linear(300, 301), nn.Tanh(), nn.Linear(301, 100))
    loader = DataLoader(TensorDataset(*torch.randn(2, 6 * STEPS, 100)), 6)
    return model, torch.optim.SGD(model.parameters(), 0.1), loader


def run_loop(model, optimizer, loader, backward):
    for x, y in loader:
        optimizer.zero_grad()
        backward(nn.functional.mse_loss(model(x), y))
        optimizer.step()


def train(way, pause=None, **options):
    """The weights after a training by "fit" or a "loop"."""
    passes.clear()
    polls.clear()
    model, optimizer, loader = build(pause)
    options = {"transport": "mpi", "bucket_mib": 0.1, "collective_backend": "mpi", "verbose": False} | options
    if way == "fit":
        nnlo.fit(model, loader, optimizer=optimizer, loss="mse", epochs=1, split_batches=True, device=DEVICE, **options)
    else:
        with nnlo.init(split_batches=True, device=DEVICE, **options) as run:
            run_loop(*run.prepare(model, optimizer, loader), run.backward)
    return model.cpu().state_dict()


def train_by_torch():
    model, optimizer, loader = build()
    run_loop(model, optimizer, loader, torch.Tensor.backward)
    return model.state_dict()


def wait_for_sums():
    """One long operation on every rank, during which only another thread can call MPI."""
    if DEVICE != "cpu":
        torch.get_device_module(DEVICE).synchronize()  # the stand-in ends only what is waited for
    deadline = time.monotonic() + 30
    while not (sums and all(request.ready for request in sums)):
        assert time.monotonic() < deadline, "the sums stand still"
        time.sleep(0.005)
    print("completed", flush=True)


def overlap():
    """The script's own call of MPI, in the last training, leaves the thread running and changes no bit."""
    expected = train_by_torch()
    for way in ("loop", "fit"):
        torch.testing.assert_close(train(way, wait_for_sums, compress="bf16"), expected, rtol=0, atol=1e-4)
        torch.testing.assert_close(train(way, wait_for_sums, collective_backend="mpi-native"), expected)
        weights = train(way, wait_for_sums)
        torch.testing.assert_close(weights, expected)
    if DEVICE == "cpu":
        train("fit", transport="auto", bucket_mib=None)
        assert not polls, "one host needs no thread"

    def call_mpi():
        from mpi4py import MPI

        assert MPI.Query_thread() == MPI.THREAD_MULTIPLE
        assert MPI.COMM_WORLD.allreduce(1) == 3
        wait_for_sums()

    torch.testing.assert_close(train("fit", call_mpi), weights, rtol=0, atol=0)


def train_without_thread():
    for way in ("fit", "loop"):
        torch.testing.assert_close(train(way, verbose=True), train_by_torch())
        assert not polls


def stall(way):
    """Rank 1 hangs while its first buckets go round the ring."""

    def hang():
        if world_comm().rank == 1:
            assert sums
            time.sleep(600)

    torch.testing.assert_close(train(way, hang, stall_timeout=2), train_by_torch())
    print("trained", flush=True)


if __name__ == "__main__":
    if DEVICE == "standin":
        import tests.support.standin  # noqa: F401
    spy(MpiGroup, "all_reduce", note_sum)
    spy(MpiGroup, "all_to_all", note_sum)
    spy(GradientTracker, "end", lambda *_: passes.append(None))
    spy(ProgressEngine, "_poll", note_poll)
    globals()[sys.argv[2]](*sys.argv[3:])
