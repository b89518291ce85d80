"""The collectives of a step with a gather, in shared memory and over MPI, and the weights that they give."""

import re
import statistics
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.loops import Alone, running

test = bodies_test(ranks=(3,), seconds=60, sampled=True)

TRANSPORTS = ["shm", "mpi"]
#: The parts have 3, 3 and 2 samples.
BATCH = 8


def make_loader(batches):
    x, y, _ = loops.dataset(batches * BATCH).tensors
    return DataLoader(TensorDataset(x.double(), y), BATCH)


def assert_exact(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-11, rtol=1e-11)


@contextmanager
def record_collectives():
    """Yields a list that gets the name and the arguments of every collective that this rank starts."""
    from nnlo.comm.mpi.collectives import MpiGroup
    from nnlo.comm.mpi.transport import MpiTransport
    from nnlo.comm.shm.group import SharedGroup

    ways = [(SharedGroup, "_begin"), (MpiTransport, "all_gather_bytes")]
    ways += [(MpiGroup, name) for name in dir(MpiGroup) if name.startswith(("all_", "broadcast"))]
    started = []

    def record(method):
        def recorded(owner, *arguments):
            started.append((method.__name__, arguments))
            return method(owner, *arguments)

        return recorded

    with ExitStack() as patches:
        for owner, name in ways:
            patches.enter_context(mock.patch.object(owner, name, record(getattr(owner, name))))
        yield started


@pytest.mark.sampled(4)
@pytest.mark.parametrize("copies", [1, 1000])
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("way", ["fit", "loop"])
def body_a_step_has_three_collectives_and_five_with_long_tensors(comm, way, transport, copies):
    marks = []

    def step(model, batch):
        marks.append(len(started))
        output, y = nnlo.gather((model(batch[0]).repeat(1, copies), batch[1]))
        return F.cross_entropy(output - output.mean(0), y)

    def train(run):
        model = loops.network().double()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), make_loader(10))
        for _ in run.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                run.backward(step(model, batch))
                optimizer.step()
        return model

    options = {"split_batches": True, "transport": transport}
    with record_collectives() as started:
        expected = train(Alone())
        if way == "loop":
            with running(comm, **options) as run:
                model = train(run)
        else:
            model = loops.network().double()
            optimizer = loops.plain_sgd(model)
            nnlo.fit(model, make_loader(10), step=step, optimizer=optimizer, comm=comm, epochs=1, **options)
    assert_exact(model.state_dict(), expected.state_dict())
    steps = list(pairwise(marks[-6:]))
    is_long = copies > 1 and transport == "mpi"
    assert statistics.median(stop - start for start, stop in steps) == (5 if is_long else 3)
    if is_long:
        own_rows = 3 * 3 * copies * torch.float64.itemsize
        received = [arguments[-1][0].nbytes for name, arguments in started[slice(*steps[-1])] if name == "all_to_all"]
        assert own_rows <= max(received) <= own_rows + 32


@pytest.mark.parametrize("transport", TRANSPORTS)
def body_only_some_workers_give_their_loss_a_weight(comm, transport):
    """The others have begun their backward pass by then, and `.grad` still holds an earlier batch's gradient."""
    stated = [{}, {1: 0}, {0: 7, 2: 1}, {0: 1, 1: 2, 2: 4}, {}]

    def own_loss(own, everyone):
        return (own @ everyone.T).logsumexp(1).mean()

    model = loops.network().double()
    expected = []
    for (x, _), weights in zip(make_loader(len(stated)), stated, strict=True):
        output = model(x)
        parts = output.split([3, 3, 2])
        shares = [weights.get(worker, len(part)) for worker, part in enumerate(parts)]
        sum(own_loss(part, output) * share / sum(shares) for part, share in zip(parts, shares, strict=True)).backward()
        expected.append([parameter.grad.clone() for parameter in model.parameters()])

    model = loops.network().double()
    found = []
    with running(comm, split_batches=True, transport=transport) as run:
        optimizer = torch.optim.SGD(model.parameters(), lr=0)
        model, optimizer, loader = run.prepare(model, optimizer, make_loader(len(stated)))
        for _ in run.epochs(1):
            for (x, _), weights in zip(loader, stated, strict=False):
                output = model(x)
                run.backward(own_loss(output, nnlo.gather(output)), samples=weights.get(run.worker))
                optimizer.step()
                found.append([parameter.grad.clone() for parameter in model.parameters()])
    assert_exact(found, expected)


@pytest.mark.parametrize("transport", TRANSPORTS)
def body_fit_has_the_weights_of_one_process_if_some_parts_are_empty(comm, transport):
    """Workers without samples follow the others' calls from within the exchange that ends their round."""

    def step(model, batch):
        output, y = nnlo.gather((model(batch[0]), batch[1]))
        return F.cross_entropy(output - output.mean() / 2, y)

    loader = DataLoader(make_loader(3).dataset, 23)
    expected = loops.train(Alone(), loops.network().double(), loader, loops.plain_sgd, step)
    model = loops.network().double()
    options = {"scheduler": loops.halving, "epochs": 2, "split_batches": True, "transport": transport}
    nnlo.fit(model, loader, step=step, optimizer=loops.plain_sgd(model), comm=comm, **options)
    assert_exact(model.state_dict(), expected)


@pytest.mark.parametrize("transport", TRANSPORTS)
def body_tensors_of_any_type_and_layout_arrive_unchanged(comm, transport):
    def convert(x):
        types = (torch.bool, torch.int8, torch.bfloat16, torch.float16, torch.complex64)
        return (*map(x.to, types), x.T.contiguous().T, x[:, :0], (x * 1j).conj(), x.to_sparse())

    with running(comm, split_batches=True, transport=transport) as run:
        model = nn.Linear(6, 1).double()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), make_loader(3))
        for _ in run.epochs(1):
            for (x, _), (whole, _) in zip(loader, make_loader(3), strict=False):
                torch.testing.assert_close(nnlo.gather(convert(x)), convert(whole), atol=0, rtol=0)
                run.backward(model(x).mean())
                optimizer.step()


def train_by_loss(run, loss):
    return loops.train(run, loops.network().double(), DataLoader(make_loader(3).dataset, 23), loops.plain_sgd, loss)


def body_a_padding_batch_may_have_a_sparse_tensor(comm):
    def loss(model, batch):
        return loops.classify(model, batch) * nnlo.gather(batch[0].to_sparse()).to_dense().square().mean()

    with running(comm, split_batches=True) as run:
        found = train_by_loss(run, loss)
    assert_exact(found, train_by_loss(Alone(), loss))


@pytest.mark.parametrize("is_used", [False, True])
def body_a_field_may_need_a_gradient_on_only_some_workers(comm, is_used):
    def loss(model, batch):
        output = model(batch[0])
        is_found = batch[0][:, 0] > 1.5
        found = output[is_found] if is_found.any() else output.new_zeros(0, 3)
        output, found, y = nnlo.gather((output, found, batch[1]))
        return F.cross_entropy(output, y) + (found.square().sum() if is_used else 0)

    has_found = [bool((part[:, 0] > 1.5).any()) for part in make_loader(3).dataset.tensors[0].split(BATCH)]
    assert set(has_found) == {False, True}
    with running(comm, split_batches=True) as run:
        found = train_by_loss(run, loss)
    assert_exact(found, train_by_loss(Alone(), loss))


def body_a_worker_may_leave_its_loop_between_a_gather_and_the_backward_pass(comm):
    """The next step has no gather that could tell the workers each other's samples anew."""

    def train(run, leaver):
        model = loops.network().double()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), make_loader(3))
        for _ in run.epochs(2):
            for number, (x, y) in enumerate(loader):
                optimizer.zero_grad()
                loss = F.cross_entropy(*(nnlo.gather((model(x), y)) if number else (model(x), y)))
                if number == 1 and run.worker == leaver:
                    break
                run.backward(loss)
                optimizer.step()
        return model.state_dict()

    with running(comm, split_batches=True) as run:
        found = train(run, leaver=1)
    assert_exact(found, train(Alone(), leaver=0))


def body_a_very_long_gather_leaves_no_shared_memory_behind(comm):
    def count_shared_bytes():
        return 1024 * int(re.search(r"RssShmem:\s*(\d+)", Path("/proc/self/status").read_text())[1])

    def evaluate(_):
        before = count_shared_bytes()
        rows = run.gather(torch.full((length if run.worker == 1 else 1,), run.worker, dtype=torch.uint8))
        assert rows.bincount().tolist() == [1, length, 1]
        assert count_shared_bytes() - before < length // 2

    length = 33 << 20
    with running(comm, split_batches=True) as run:
        model = loops.network().double()
        found = loops.train(run, model, make_loader(2), epochs=1, each_step=evaluate)
    assert_exact(found, loops.train(Alone(), loops.network().double(), make_loader(2), epochs=1))
