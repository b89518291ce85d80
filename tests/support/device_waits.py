"""Counts the waits of a step on the stand-in. As a program for mpirun -np 3, it does so with sums on the devices."""

import math
import statistics
import sys
from functools import partial
from typing import NamedTuple
from unittest import mock

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import nnlo
from nnlo.roles.peers import window
from tests.support import loops, sharded, windows
from tests.support.placed_ranks import count_sent, place
from tests.support.standin import COUNT, DEVICE, work

BATCH = 8  # three workers have unequal parts
STEPS = 8
#: In the last step, two of three workers have a padding batch.
SAMPLES = BATCH * (STEPS - 1) + 2
#: The windows of `fit` end with the steps 1, 3, 7, 15 and 24.
FIT_STEPS = 24
#: The bytes of the sums of 8 steps, each with a flag and at most 4 sums.
MOST_DOWNLOADED = 8 * 5 * 8


class Step(NamedTuple):
    """How often the host waits in a step, and whether the device idles while the next batch is read."""

    waits: int
    idles: bool


class Probe:
    """Is told of each loss and of each batch that is read."""

    def __init__(self):
        self._losses = []
        self._waits = []
        self._is_idle = {}

    def note_loss(self):
        self._losses.append(work())
        self._waits.append(COUNT["blocking"] + COUNT["polled"])

    def collate(self, samples):
        self._is_idle[len(self._losses)] = bool(self._losses) and self._losses[-1].query()
        return torch.utils.data.default_collate(samples)

    @property
    def waits(self):
        """Those of each step in the middle of the last pass, which have to be alike."""
        [waits] = {self._waits[index + 1] - self._waits[index] for index in range(-6, -2)}
        return waits

    @property
    def step(self):
        return Step(self.waits, any(self._is_idle[len(self._losses) - back] for back in range(2, 6)))


def whole_batch_loss(output, y):
    return F.cross_entropy(output, y) * output.square().mean().sqrt()


def with_unused_parameter():
    model = loops.network()
    model.unused = nn.Parameter(torch.ones(2))
    return model


def with_norm(kind):
    return lambda: loops.network(kind(8))


def train(
    run, make=loops.network, gathers=False, by_steps=False, accumulates=1, shards=False, counts=True, loss_of=None
):
    """One pass of the usual loop, which gives `samples` if it `counts`; returns its probe and the final parameters."""
    probe = Probe()
    model = fully_shard(make().to(run.device)) if shards else make()
    loader = loops.batches(BATCH, SAMPLES, collate_fn=probe.collate, pin_memory=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.1)
    model, optimizer, loader = run.prepare(model, optimizer, loader)

    def take_step(number, batch):
        steps = (number + 1) % accumulates == 0
        with run.no_sync(not steps):
            if gathers:
                loss = whole_batch_loss(*run.gather((model(batch[0]), batch[1])))
            else:
                loss = (loss_of or loops.classify)(model, batch)
            probe.note_loss()
            run.backward(loss, len(batch[1]) if counts and not gathers else None)
        if isinstance(run, nnlo.Run):
            run.log(twice=2 * loss)
        if steps:
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()

    if by_steps:
        batches = loops.cycle(loader)
        for number in run.steps(STEPS):
            take_step(number, next(batches))
    else:
        for _ in run.epochs(1):
            for number, batch in enumerate(loader):
                take_step(number, batch)
    return probe, [(part.full_tensor() if shards else part).detach().cpu() for part in model.parameters()]


def measure_loop(comm, options, is_exact=True, **habits):
    """A step of a custom loop. If it `is_exact`, its weights have to be those of plain torch on the CPU."""
    running = sharded.running if habits.get("shards") else loops.running
    with running(comm, device=DEVICE, split_batches=True, **options) as run:
        probe, weights = train(run, **habits)
    if is_exact:
        loops.assert_close(weights, train(loops.Alone(), **habits | {"shards": False})[1])
        [epoch] = run.finish()["epochs"]
        assert epoch["samples"] == SAMPLES
        if "loss_of" not in habits:  # `run.log` counts the local losses by their samples
            loops.assert_close(2 * epoch["loss"], epoch["twice"])
    return probe.step


def measure_fit(comm, make=loops.network, **options):
    """The waits of `fit` in 8 steps, among which a window ends. Its weights have to be those on the CPU."""
    models, losses = [], []
    for device in ("cpu", DEVICE):
        counts = []
        models.append(make())
        models[-1].register_forward_hook(lambda *_, counts=counts: counts.append(COUNT.copy()))
        data = loops.dataset(BATCH * FIT_STEPS).tensors[:2]
        settings = {"split_batches": True, "batch": BATCH, "epochs": 1, "optimizer": "sgd", "verbose": False}
        with mock.patch.object(window, "MOST_SECONDS", math.inf):
            losses.append(
                nnlo.fit(models[-1], data, comm=comm, device=device, **settings | options)["epochs"][0]["loss"]
            )
    loops.assert_close(*losses)
    loops.assert_close(*(model.state_dict() for model in models))
    in_8_steps = counts[-3] - counts[-11]
    return in_8_steps["blocking"] + in_8_steps["polled"], in_8_steps["to host"]


def one_cycle(optimizer):
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=FIT_STEPS)


def three_norms():
    return loops.network(*(nn.BatchNorm1d(8) for _ in range(3)))


def masked_terms(model, batch):
    """Two terms, of which one has a divisor that only the device knows."""
    output, mask = model(batch[0]), batch[0][:, :3] > 0
    return (output.square() * mask).sum() / mask.sum().clamp(min=1) + output.abs().mean()


def masked_cross_entropy(model, batch):
    is_counted = (batch[0][:, 0] > 0) | (batch[0][:, 1] > 0)
    return F.cross_entropy(model(batch[0]), torch.where(is_counted, batch[1], -100))


#: The options of `fit` with which the host waits only at the end of a window, and then only for the sums.
WINDOWED = {
    "plain": {},
    "adam with clipping": {"optimizer": "adam", "clip_norm": 1.0},
    "the user's AdamW": {"optimizer": loops.adamw},
    "the user's SGD": {"optimizer": loops.momentum_sgd},
    "scheduler": {"scheduler": one_cycle},
    "ema": {"ema": 0.9},
    "batch norm": {"make": three_norms},
    "buckets": {"bucket_mib": 1e-4},
    "cross entropy": {"step": masked_cross_entropy},
    "terms": {"step": masked_terms},
}


#: Loops that wait once a step, with their options. Their device does not idle.
OVERLAPPING = {
    "plain": ({}, {}),
    "log_every": ({"log_every": 2}, {}),
    "buckets": ({"bucket_mib": 1e-4}, {}),
    "automatic shares": ({"batch_shares": "auto"}, {}),
    "steps": ({}, {"by_steps": True}),
    "unused parameter": ({}, {"make": with_unused_parameter}),
    "gather": ({}, {"gathers": True}),
    "buffers": ({"sync_batchnorm": False}, {"make": with_norm(nn.BatchNorm1d), "accumulates": 2, "is_exact": False}),
}


def check_waits(comm):
    """These are the counts of docs/reference/communication.md."""
    found = {name: measure_loop(comm, options, **habits) for name, (options, habits) in OVERLAPPING.items()}
    found["fully_shard"] = measure_loop(comm, {}, shards=True)
    assert found == dict.fromkeys(found, Step(1, idles=False)), found
    assert measure_loop(comm, {}, counts=False).waits == 1  # the devices add up the cross entropy's divisors
    through_host = {"collective_backend": "mpi"}
    synchronised = with_norm(nn.SyncBatchNorm)
    found = [
        measure_loop(comm, {}, make=synchronised),
        measure_loop(comm, {"compress": "fp16"}, is_exact=False),
        measure_loop(comm, through_host),
        measure_loop(comm, through_host, make=synchronised),
    ]
    assert found == [Step(1, idles=False), Step(3, idles=True), Step(2, idles=True), Step(5, idles=True)], found
    for name, options in WINDOWED.items():
        waits, downloaded = measure_fit(comm, **options)
        in_step = 2 if name == "terms" else 0  # several workers read the divisor that the step has computed
        is_expected = waits == 1 + 8 * in_step and downloaded <= MOST_DOWNLOADED
        assert comm.rank == 0 or is_expected, (name, waits, downloaded)
    found = [measure_fit(comm, **through_host)[0], measure_fit(comm, loss=whole_batch_loss)[0]]
    assert comm.rank == 0 or found == [1 + 8, 1 + 2 * 8], found
    waits = measure_loop(comm, {}, counts=False, loss_of=masked_terms).waits
    assert waits == 1 + 2, waits


def check_ring(comm):
    """A summed loss, whose gradient is long enough to go from the devices round a ring of three hosts."""

    def train_wide(run, backward):
        torch.manual_seed(0)
        model = loops.network(nn.Linear(8, 1000), nn.Linear(1000, 8))
        optimizer = torch.optim.SGD(model.parameters(), 0.001)
        model, optimizer, loader = run.prepare(model, optimizer, loops.batches(BATCH, 3 * BATCH + 2))
        for _ in run.epochs(1):
            for x, y, _ in loader:
                optimizer.zero_grad()
                backward(F.cross_entropy(model(x), y, reduction="sum"))
                optimizer.step()
        return model.cpu().state_dict()

    hosts = place(comm, range(comm.size))
    with count_sent() as sent, loops.running(hosts, device=DEVICE, split_batches=True, collective_backend="mpi") as run:
        state = train_wide(run, partial(run.backward, reduction="sum"))
    assert sent
    loops.assert_close(state, train_wide(loops.Alone(), torch.Tensor.backward))


def train_with_work(comm, seconds, steps, reads_loss, **options):
    """A loop whose device takes `seconds(step, samples)`; returns the sizes of this worker's parts."""
    sizes = []
    with loops.running(comm, device=DEVICE, split_batches=True, **options) as run:
        model = nn.Linear(1, 1)
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), DataLoader(torch.ones(30 * steps, 1), 30))
        for _ in run.epochs(1):
            for x in loader:
                loss = model(x).square().mean()
                work(seconds(len(sizes), len(x)))
                run.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
                sizes.append(len(x))
                if reads_loss:
                    loss.item()
    return sizes


def check_slow_device(comm):
    for reads_loss in (False, True):
        per_sample = 0.03 if comm.rank == 1 else 0.004
        sizes = train_with_work(
            comm, lambda _, count, each=per_sample: each * count, 20, reads_loss, batch_shares="auto"
        )
        assert set(map(sum, zip(*comm.allgather(sizes), strict=True))) == {30}
        assert (statistics.mean(sizes[-3:]) < 7) == (comm.rank == 1), sizes


def main():
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    check_waits(comm)
    windows.check_any_window([0, 5], comm=comm, device=DEVICE, master_trains=True)
    check_ring(comm)
    check_slow_device(comm)
    print("now the device of rank 1 hangs", file=sys.stderr, flush=True)
    train_with_work(comm, lambda step, _: 1000 * (comm.rank == 1 and step == 3), 8, reads_loss=True, stall_timeout=4)


if __name__ == "__main__":
    main()
