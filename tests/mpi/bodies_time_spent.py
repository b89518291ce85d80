"""With a sleep in one part of a job, the history blames that part."""

import json
import time
from contextlib import nullcontext
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.checkpoint.store import CheckpointDraft
from nnlo.comm.mpi.transport import MpiTransport
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.timelines import assert_nested, by_row, spans_in

test = bodies_test(ranks=(3,), seconds=90, sampled=True)

PARTS = ["data", "compute", "optimizer", "validation", "checkpoints"]
EPOCHS = 2
STEPS = 2
#: Each part sleeps for at least this long in all.
SECONDS = 1.6


class Job:
    """The objects of a training, of which one sleeps."""

    def __init__(self, slow_part):
        def pause(part, calls):
            time.sleep(SECONDS / calls if part == slow_part else 0)

        def collate(samples):
            pause("data", EPOCHS * STEPS)
            return torch.utils.data.default_collate(samples)

        def before_forward(model, inputs):
            is_validation = bool(inputs[0].max() > 100)
            pause("validation", EPOCHS) if is_validation else pause("compute", EPOCHS * STEPS)

        def finish(draft, *arguments, original=CheckpointDraft.finish):
            pause("checkpoints", EPOCHS)
            return original(draft, *arguments)

        x = torch.linspace(0, 1, 6 * STEPS)[:, None]
        self.train = DataLoader(TensorDataset(x, x), 6, collate_fn=collate)
        self.val = DataLoader(TensorDataset(x[:6] + 200, x[:6]), 6)
        self.model = nn.Linear(1, 1)
        self.model.register_forward_pre_hook(before_forward)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        if slow_part == "optimizer":
            self.optimizer.register_step_pre_hook(lambda *_: pause("optimizer", EPOCHS * STEPS))
        self.slow_disk = patch.object(CheckpointDraft, "finish", finish)

    def fit(self, **options):
        options |= {"loss": "mse", "optimizer": self.optimizer, "epochs": EPOCHS}
        return nnlo.fit(self.model, self.train, self.val, **options)

    def loop(self, **options):
        run = nnlo.init(**options)
        model, optimizer, train, val = run.prepare(self.model, self.optimizer, self.train, self.val)
        for _ in run.epochs(EPOCHS):
            for x, y in train:
                optimizer.zero_grad()
                run.backward(nn.functional.mse_loss(model(x), y))
                optimizer.step()
            with torch.no_grad():
                for x, y in val:
                    run.log(val_loss=nn.functional.mse_loss(model(x), y))
        return run.finish()


def assert_blames(comm, part, method, slow_network=None, **options):
    job = Job(part)
    with shared_folder(comm) as folder, job.slow_disk, slow_network or nullcontext():
        history = getattr(job, method)(comm=comm, checkpoint=folder, verbose=False, **options)
    spent = history["time_spent"]
    del spent["setup"]  # whose probes sleep too
    assert max(spent, key=spent.get) == part, spent
    assert min(spent.values()) >= 0


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["fit", "loop"])
def body_split_batches(comm, method):
    for part in PARTS:
        assert_blames(comm, part, method, split_batches=True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["fit", "loop"])
def body_slow_network(comm, method):
    def all_gather(transport, *arguments, original=MpiTransport.all_gather):
        time.sleep(0.2)
        return original(transport, *arguments)

    slow_network = patch.object(MpiTransport, "all_gather", all_gather)
    assert_blames(comm, "communication", method, slow_network, split_batches=True, transport="mpi")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("options", [{}, {"transport": "mpi"}, {"mode": "local"}, {"mode": "dsgd"}])
def body_other_modes(comm, options, part):
    assert_blames(comm, part, "fit", **options)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("method", ["fit", "loop"])
def body_one_process(comm, method, part):
    alone = comm.Split(comm.rank)
    assert_blames(alone, part, method, split_batches=True)
    alone.Free()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("method", ["fit", "loop"])
def body_the_timeline_has_the_ranks_of_the_launcher_and_slow_data_as_such(comm, method):
    with shared_folder(comm) as folder:
        getattr(Job("data"), method)(comm=comm, split_batches=True, timeline=True, output=folder, verbose=False)
        (path,) = folder.glob("*_timeline.json")
        spans = spans_in(path)
        events = json.loads(path.read_text())["traceEvents"]
    names = [event["args"]["name"].split()[:3] for event in events if event["name"] == "process_name"]
    assert names == [["rank", str(rank), "worker"] for rank in range(3)]
    for row in by_row(spans).values():
        assert_nested(row)
    data, exchange = (sum(span["dur"] for span in spans if span["name"] == name) for name in ("batch wait", "exchange"))
    assert data > 2 * exchange
