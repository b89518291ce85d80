"""A split batch whose parts reach different BatchNorm layers is computed whole, as in plain torch."""

import h5py
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from tests.support.norms import assert_exact
from tests.support.plain_steps import plain_entropy, train_plain
from tests.support.ways import BATCH, WAYS, Network, make_arrays, make_loader, make_optimizer, step, train_by_torch


@pytest.fixture(autouse=True)
def require_divided_run(caplog):
    """A run that computes all its batches whole would pass these tests too."""
    yield
    assert not [record for record in caplog.get_records("call") if "each batch whole" in record.getMessage()]


def fit(model, data=None, **options):
    defaults = {"step": step, "optimizer": make_optimizer, "epochs": 1, "verbose": False, "split_batches": True}
    return nnlo.fit(model, make_loader() if data is None else data, comm=VirtualWorld(4), **{**defaults, **options})


def check(way, data=None, every=1, **options):
    model = Network(way)
    [epoch] = fit(model, data, **options)["epochs"]
    expected, means = train_by_torch(way, every=every)
    assert_exact(model.state_dict(), expected.state_dict())
    assert {name: epoch[name] for name in means} == pytest.approx(means, rel=1e-9)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", WAYS)
def test_the_result_is_that_of_one_process(way):
    check(way)


def test_the_next_batch_is_divided_again():
    def note_size(model, batch):
        if info := nnlo.get_worker_info():
            sizes[info.step] = max(sizes.get(info.step, 0), len(batch[0]))
        return step(model, batch)

    sizes = {}
    fit(Network("last layer"), step=note_size)
    assert [sizes[number] for number in range(1, 6)] == [11, 4, 11, 4, 5]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", ["last layer", "no loss", "no second loss"])
@pytest.mark.parametrize("shares", [None, [1, 2, 2]])
def test_buckets_may_have_left(way, shares):
    check(way, bucket_mib=0.001, batch_shares=shares)


@pytest.mark.slow
def test_a_loss_scale_may_repeat_a_step():
    x, y = make_arrays()
    model = Network("last layer").float()
    loader = DataLoader(TensorDataset(x.float(), y), BATCH)
    fit(model, loader, step=lambda model, batch: step(model, [batch[0].clone(), batch[1]]), amp="fp16")
    expected, _ = train_by_torch("last layer")
    torch.testing.assert_close(model.double().state_dict(), expected.state_dict(), atol=3e-3, rtol=0)


def test_a_round_may_have_several_batches():
    check("last layer", every=3, mode="allreduce", sync_every=3)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*make_arrays(), strict=True)


class ReadyBatches:
    def __iter__(self):
        return iter(make_loader())


def collate(samples):
    return [torch.stack(column) for column in zip(*samples, strict=True)]


def write_file(folder):
    with h5py.File(folder / "train.h5", "w") as file:
        file["features"], file["labels"] = make_arrays()
    return str(folder / "train.h5")


IN_ORDER = {"batch": BATCH, "shuffle": False}
DATA = {
    "arrays": lambda _: (make_arrays(), IN_ORDER),
    "file": lambda folder: (write_file(folder), IN_ORDER),
    "stream": lambda _: (DataLoader(Stream(), BATCH), {}),
    "stream with collate_fn": lambda _: (DataLoader(Stream(), BATCH, collate_fn=collate), {}),
    "stream in a process": lambda _: (DataLoader(Stream(), BATCH, collate_fn=collate, num_workers=1), {}),
    "ready batches": lambda _: (ReadyBatches(), {}),
    "collated whole": lambda _: (
        DataLoader(TensorDataset(*make_arrays()), BATCH, collate_fn=collate),
        {"collate_whole": True},
    ),
    "loader processes": lambda _: (DataLoader(TensorDataset(*make_arrays()), BATCH, num_workers=1), {}),
    "sample sizes": lambda _: (make_loader(), {"sample_sizes": make_arrays()[0][:, 5] + 1}),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", DATA)
def test_each_kind_of_data_gives_the_whole_batch(kind, tmp_path):
    data, options = DATA[kind](tmp_path)
    check("last layer", data, **options)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("buffer", [5, 22])
def test_a_shuffled_file_is_read_again_through_a_small_buffer(buffer, tmp_path):
    def note_batch(model, batch):
        if info := nnlo.get_worker_info():
            seen[info.step, info.id] = [tensor.clone() for tensor in batch]
        return step(model, batch)

    seen = {}
    x, y = make_arrays()
    x[:, 5] = x[:, 4] > 0
    with h5py.File(tmp_path / "train.h5", "w") as file:
        file["features"], file["labels"] = x, y
    model = Network("last layer")
    fit(model, str(tmp_path / "train.h5"), step=note_batch, batch=BATCH, shuffle_buffer=buffer, seed=0)
    parts = [[seen[place] for place in sorted(seen) if place[0] == number] for number in range(6)]
    are_whole = [len(first[0]) in (BATCH, 5) for first, *_ in parts]
    batches = [
        batch[0] if is_whole else list(map(torch.cat, zip(*batch, strict=True)))
        for batch, is_whole in zip(parts, are_whole, strict=True)
    ]
    assert any(are_whole) and torch.equal(torch.cat([rows[:, 0] for rows, _ in batches]).sort()[0], x[:, 0].sort()[0])
    assert_exact(model.state_dict(), train_by_torch("last layer", batches)[0].state_dict())


@pytest.mark.parametrize("way", ["last layer", "first layer"])
def test_a_step_may_call_its_optimizers(way):
    def manual_step(model, batch, optimizers):
        optimizers[0].zero_grad()
        result = step(model, batch)
        result["loss"].backward()
        optimizers[0].step()
        return result

    check(way, step=manual_step, optimizer=lambda model: [make_optimizer(model)])


def test_a_step_may_gather():
    def gathering_step(model, batch):
        output, y = nnlo.gather((model(batch[0]), batch[1]))
        return {"loss": F.cross_entropy(output, y), "acc": (output.argmax(1) == y).double().mean()}

    check("last layer", step=gathering_step)


def test_a_loss_may_get_the_outputs_of_all_workers():
    def spread(output, y):
        return F.cross_entropy(output - output.mean(0), y)

    model = Network("last layer")
    fit(model, step=None, loss=spread, optimizer="sgd", lr=0.5)
    expected = train_plain(Network("last layer"), make_loader(), lambda model, batch: spread(model(batch[0]), batch[1]))
    assert_exact(model.state_dict(), expected.state_dict())


class FlaggedRows(nn.Module):
    """With `max_norm`, its forward pass changes weights."""

    def __init__(self, max_norm=None):
        super().__init__()
        torch.manual_seed(0)
        self.linear = nn.Linear(6, 3)
        self.embedding = nn.Embedding(2, 3, max_norm=max_norm)
        self.norm = nn.BatchNorm1d(3)
        self.double()

    def forward(self, x):
        rows = x[:, 5] > 0
        hidden = self.linear(x) + self.embedding(rows.long())
        return hidden.index_put((rows,), self.norm(hidden[rows])) if rows.any() else hidden


@pytest.mark.parametrize("own_step", [plain_entropy, None])
def test_the_first_part_may_have_a_single_flagged_row(own_step):
    x, y = make_arrays()
    x[1:4, 5] = 0
    loader = DataLoader(TensorDataset(x, y), BATCH)
    model = FlaggedRows()
    fit(model, loader, step=own_step, optimizer="sgd", lr=0.5)
    assert_exact(model.state_dict(), train_plain(FlaggedRows(), loader, plain_entropy).state_dict())


def test_an_attempt_leaves_no_change_in_the_weights():
    model = FlaggedRows(0.5)
    fit(model, step=plain_entropy, optimizer="sgd", lr=0.5, gather_loss=False)
    assert_exact(model.state_dict(), train_plain(FlaggedRows(0.5), make_loader(), plain_entropy).state_dict())


class DroppedLayers(nn.Module):
    """Skips each of its blocks at random, or as the `script` says."""

    def __init__(self, script=None):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Tanh()) for _ in range(3))
        self.double()
        self.script = script

    def forward(self, x):
        self.kept = self.script.pop(0) if self.script else [True, *(torch.rand(2) < 0.5).tolist()]
        for block, is_kept in zip(self.blocks, self.kept, strict=True):
            x = x + block(x) if is_kept else x
        return x


@pytest.mark.slow
def test_the_first_draw_of_the_first_worker_decides_which_layers_are_dropped(caplog):
    def note_way(model, batch):
        try:
            return plain_entropy(model, batch)
        finally:
            if (info := nnlo.get_worker_info()) and info.id == 0:
                drawn.setdefault(info.step, []).append(model.kept)

    drawn = {}
    model = DroppedLayers()
    fit(model, step=note_way, optimizer="sgd", lr=0.5, epochs=2, seed=0)
    assert all(drawn[number][-1] == drawn[number][-2:][0] for number in range(1, 12))
    script = [drawn[number][-1] for number in range(12)]
    expected = train_plain(DroppedLayers(script), [*make_loader()] * 2, plain_entropy)
    assert_exact(model.state_dict(), expected.state_dict())
    assert caplog.text.count("batches were computed whole") == 1 and "the BatchNorm layer 'blocks." in caplog.text
