"""With split batches, a stream's `collate_fn` gets each worker's samples, and no batch is cut along its time axis."""

from __future__ import annotations

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from tests.support import sequence_streams as streams
from tests.support.sequence_streams import SAMPLES, SIZE, load, load_ready, pack, put_time_first, train_plainly
from tests.support.split_cases import Stream, assert_same_weights


def fit(loader, workers=3, **changes):
    model = streams.Recurrent()
    options = {"step": streams.compute_loss, "optimizer": "sgd", "lr": 0.1, "epochs": 2, "split_batches": True}
    options |= {"comm": VirtualWorld(1 + workers), "verbose": False, "seed": 0}
    history = nnlo.fit(model, loader, **options | changes)
    return model.state_dict(), history


@pytest.mark.sampled(2)
@pytest.mark.parametrize("collate", [pack, put_time_first])
@pytest.mark.parametrize("options", [{}, {"micro_batch": 2}, {"batch_shares": [1, 3, 2]}, {"workers": 1}], ids=str)
def test_a_stream_that_has_no_rows_stays_divided(collate, options):
    found, history = fit(load(collate), **options)
    assert_same_weights(found, train_plainly(load(collate)))
    assert "warnings" not in history
    assert history["train_samples"] == len(SAMPLES)


def test_the_collate_fn_gets_the_parts():
    sizes = []

    def collate(samples):
        sizes.append(len(samples))
        return pack(samples)

    fit(load(collate), epochs=1)
    parts = [size for size in sizes if size > 1]  # single samples show how to count those that are kept
    assert sorted(parts[-10:]) == [3] * 4 + [4] * 6


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("processes", [0, 1])
def test_the_parts_follow_the_loss_of_a_worker(processes):
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(2, 1, FaultKind.DIE)])
    found, history = fit(load(pack, num_workers=processes), comm=world)
    assert len(history["lost"]) == 1
    assert_same_weights(found, train_plainly(load(pack)))


def test_a_resume_within_an_epoch_on_other_workers(tmp_path):
    fit(load(pack), checkpoint=tmp_path, epochs=None, rounds=2)
    found, history = fit(load(pack), 2, restore=tmp_path, epochs=None, rounds=8)
    assert_same_weights(found, train_plainly(load(pack)))
    assert "warnings" not in history


def test_the_draws_of_a_collate_fn_do_not_change_the_order_of_the_stream():
    class Shuffled(Stream):
        def __iter__(self):
            rest = list(self.items)
            while rest:
                yield rest.pop(int(torch.randint(len(rest), ())))

    def collate(samples):
        torch.rand(len(samples))
        return pack(samples)

    loader = DataLoader(Shuffled(SAMPLES), SIZE, collate_fn=collate)
    assert_same_weights(fit(loader)[0], fit(loader, 1)[0])


def test_a_collate_fn_that_needs_a_full_batch_gets_it():
    def collate(samples):
        x = torch.stack([x for x, _ in samples]).view(SIZE, SIZE, 4)
        return x, torch.tensor([y for _, y in samples])

    def step(model, batch):
        return streams.compute_loss(model, (batch[0].transpose(0, 1), batch[1]))

    found, history = fit(load(collate, drop_last=True), step=step)
    assert_same_weights(found, train_plainly(load(put_time_first, drop_last=True)))
    assert "warnings" not in history


@pytest.mark.parametrize(
    ("steps", "options", "cause"),
    [
        (9, {}, "a GRU takes the first axis of a batch for time"),
        (SIZE, {"batch": SIZE, "gather_loss": False}, "a GRU takes the first axis of a batch for time"),
        (9, {"batch": SIZE}, f"a batch of {SIZE} has an array of shape (9, {SIZE}, 4)"),
    ],
)
def test_ready_batches_with_the_time_first_are_computed_whole(steps, options, cause):
    found, history = fit(load_ready(steps), **options)
    assert_same_weights(found, train_plainly(load_ready(steps)))
    (warning,) = history["warnings"]
    assert cause in warning
    assert "put the samples first" in warning


def test_a_later_batch_that_cannot_be_cut_is_computed_whole(caplog):
    def load_batches():
        torch.manual_seed(0)
        batches = [{"x": torch.randn(8, 2), "table": torch.randn(length)} for length in (8, 8, 8, 5, 8)]
        return DataLoader(Stream(batches), None)

    def step(model, batch):
        x, table = batch["x"], batch["table"]
        return (model(x) - (table[:, None] if len(table) == len(x) else table.sum())).square().mean()

    def make():
        torch.manual_seed(0)
        return torch.nn.Linear(2, 1)

    model, expected = make(), make()
    options = {"step": step, "optimizer": "sgd", "lr": 0.1, "epochs": 1, "batch": 8, "split_batches": True}
    history = nnlo.fit(model, load_batches(), comm=VirtualWorld(4), **options)
    optimizer = torch.optim.SGD(expected.parameters(), 0.1)
    for batch in load_batches():
        optimizer.zero_grad()
        step(expected, batch).backward()
        optimizer.step()
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    (warning,) = history["warnings"]
    assert "computes some batches whole" in warning
    assert caplog.text.count("computes some batches whole") == 1
