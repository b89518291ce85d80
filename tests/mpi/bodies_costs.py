"""What a default job costs, in counts: unlike times, they show a loss of speed on a busy machine too.

Each limit lies a little above today's count. Raise it only if `benchmarks/whole_job.py` shows that speed is unchanged.
"""

import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.tensors import fused
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(3,), others=())

PACKAGE = str(Path(nnlo.__file__).parent)
#: The calls within the transports depend on how long a rank waits.
TRANSPORTS = str(Path(PACKAGE, "comm"))
BATCH = 12
STEPS = 12


def make_program(width):
    torch.manual_seed(0)
    x = torch.randn(STEPS * BATCH, width)
    model = nn.Sequential(nn.Linear(width, width), nn.ReLU())
    loader = DataLoader(TensorDataset(x, x[:, :2].argmax(1)), BATCH, shuffle=True)
    return model, torch.optim.AdamW(model.parameters()), loader


def train_by_fit(comm, width=8, **options):
    model, optimizer, loader = make_program(width)
    options = {"loss": nn.CrossEntropyLoss(), **options}
    nnlo.fit(model, loader, optimizer=optimizer, epochs=1, comm=comm, verbose=False, **options)


def train_by_step(comm):
    train_by_fit(comm, loss=None, step=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]))


def train_by_loop(comm, width=8):
    run = nnlo.init(comm=comm, split_batches=True, verbose=False)
    model, optimizer, loader = run.prepare(*make_program(width))
    for _ in run.epochs(1):
        for x, y in loader:
            optimizer.zero_grad()
            run.backward(F.cross_entropy(model(x), y))
            optimizer.step()
    run.finish()


@contextmanager
def count_by_pass(weigh):
    """Yield a list with an entry for each forward pass: the sum of `weigh(frame)` over the calls until the next."""
    counts = [0]

    def note(frame, event, _):
        if event == "call":
            if frame.f_code is nn.Linear.forward.__code__:
                counts.append(0)
            counts[-1] += weigh(frame)

    sys.setprofile(note)
    try:
        yield counts
    finally:
        sys.setprofile(None)


def find_steady(counts):
    """The least count among the last steps: some report to rank 0, and the very last includes the training's end."""
    return min(counts[-STEPS // 2 : -1])


@pytest.mark.parametrize(("train", "most"), [(train_by_fit, 425), (train_by_step, 700), (train_by_loop, 790)])
def body_a_steady_step_makes_few_python_calls(comm, train, most):
    def is_of_nnlo(frame):
        return frame.f_code.co_filename.startswith(PACKAGE) and not frame.f_code.co_filename.startswith(TRANSPORTS)

    with count_by_pass(is_of_nnlo) as counts:
        train(comm)
    if comm.rank:
        calls = find_steady(counts)
        assert 0 < calls <= most, f"{calls:g} calls"


@pytest.mark.parametrize("loss", ["cross_entropy", nn.CrossEntropyLoss(torch.arange(1.0, 9.0)), nn.MultiMarginLoss()])
def body_no_step_reads_the_graph_of_a_loss_of_torch(comm, loss):
    with count_by_pass(lambda frame: frame.f_code is read_form.__code__) as counts:
        train_by_fit(comm, loss=loss)
    if comm.rank:
        assert counts[-STEPS:] == [0] * STEPS


def note_elements(count):
    """Shows the profile that an operator has visited so many elements."""


class Operators(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if not func.is_view and "empty" not in func.__name__:
            note_elements(max((one.numel() for one in tree_leaves([args, result]) if torch.is_tensor(one)), default=0))
        return result


@pytest.mark.parametrize(("train", "most"), [(train_by_fit, 8.5), (train_by_loop, 14.5)])
def body_a_steady_step_makes_few_passes_over_the_gradient(comm, train, most):
    """The passes include the model's and the optimizer's. A loop's AdamW is not fused."""
    width = 1024

    def count_elements(frame):
        if frame.f_code is fused.run_fused.__code__:
            return frame.f_locals["vectors"][0].numel()
        return frame.f_locals["count"] if frame.f_code is note_elements.__code__ else 0

    with count_by_pass(count_elements) as counts, Operators():
        train(comm, width)
    if comm.rank:
        passes = find_steady(counts) / width**2
        assert 0 < passes <= most, f"{passes:.2f} passes"
