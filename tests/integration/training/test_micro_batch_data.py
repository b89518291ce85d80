"""In `fit`, augmentation and fixed micro-batches are the same on any ranks, and a `collate_fn` gets micro-batches."""

import h5py
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset, default_collate

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.micro_data import (
    BATCH,
    FIXED,
    MICRO_BATCH,
    RANDOM_LOADERS,
    SAMPLES,
    Augmented,
    Damaged,
    Graphs,
    X,
    Y,
    build_model,
    build_random_model,
    drop_damaged,
    graph_loss,
    join_graphs,
    named_loss,
)
from tests.support.random_shares import shares_at_random
from tests.support.split_cases import Stream, assert_same_weights

TRAINING = {"optimizer": loops.momentum_sgd, "scheduler": loops.halving, "epochs": 2, "verbose": False}


def fit_fixed(world, data, **options):
    model = build_random_model()
    history = nnlo.fit(model, data, comm=world, **TRAINING | FIXED | options)
    return model.state_dict(), history


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["samples", "processes", "stream"])
def test_three_workers_train_as_one(form):
    expected, _ = fit_fixed(None, RANDOM_LOADERS[form]())
    assert_same_weights(fit_fixed(VirtualWorld(4), RANDOM_LOADERS[form]())[0], expected)


def fit_augmented(world, processes=0, **options):
    dataset = Subset(Subset(ConcatDataset([Augmented(), Augmented()]), range(9, 60)), range(SAMPLES))
    loader = DataLoader(dataset, BATCH, shuffle=True, num_workers=processes)
    model = build_model()
    history = nnlo.fit(model, loader, loader, comm=world, split_batches=True, **TRAINING | options)
    return model.state_dict(), [entry["val_loss"] for entry in history["validations"]]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options", [{"batch_shares": [3, 1, 2]}, {"processes": 2}, {"collate_whole": True}, {"micro_batch": 3}], ids=str
)
def test_samples_have_the_same_seeds_however_they_are_read(options):
    expected, expected_losses = fit_augmented(None)
    weights, losses = fit_augmented(VirtualWorld(4), **options)
    assert_same_weights(weights, expected)
    assert losses == pytest.approx(expected_losses, rel=1e-6)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (4, {"split_batches": True, "micro_batch": 2}),
        (4, {"split_batches": True}),
        (4, {"split_batches": True, "collate_whole": True}),
        (3, {"split_batches": True, "micro_batch": 1}),
        (0, {"micro_batch": 1}),
        (0, {"micro_batch": MICRO_BATCH, "collate_whole": True}),
        (4, FIXED),
    ],
    ids=str,
)
def test_a_later_batch_may_lack_samples(ranks, options):
    loader = DataLoader(Damaged(), BATCH, collate_fn=drop_damaged)
    model = build_model()
    world = VirtualWorld(ranks) if ranks else None
    history = nnlo.fit(model, loader, loader, step=named_loss, comm=world, **TRAINING | options)
    assert_same_weights(model.state_dict(), loops.train(loops.Alone(), build_model(), loader, loss=named_loss))
    assert [entry["samples"] for entry in history["epochs"]] == [SAMPLES, 2 * SAMPLES]
    assert not any("not a mean" in text for text in history.get("warnings", ()))
    expected_loss = named_loss(model, drop_damaged(map(Damaged().__getitem__, range(SAMPLES))))
    assert history["validations"][-1]["val_loss"] == pytest.approx(expected_loss.item(), rel=1e-6)


def test_missing_samples_do_not_shift_the_seeds_of_fixed_micro_batches():
    def train(world):
        model = build_model(nn.Dropout(0.3))
        loader = DataLoader(Damaged(), BATCH, collate_fn=drop_damaged)
        nnlo.fit(model, loader, step=named_loss, comm=world, **TRAINING | FIXED)
        return model.state_dict()

    assert_same_weights(train(VirtualWorld(4)), train(None))


def test_a_pair_counts_by_its_rows_if_the_collate_fn_chooses_them():
    def collate(samples):
        x, y, keys = default_collate(samples)
        return x[keys % 7 != 2], y[keys % 7 != 2]

    def loss(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    loader = DataLoader(TensorDataset(X, Y, torch.arange(SAMPLES)), BATCH, collate_fn=collate)
    model = build_model()
    nnlo.fit(model, loader, step=loss, comm=VirtualWorld(4), split_batches=True, micro_batch=3, **TRAINING)
    assert_same_weights(model.state_dict(), loops.train(loops.Alone(), build_model(), loader, loss=loss))


def test_a_collate_fn_gets_micro_batches_unless_it_collates_whole():
    def collate(samples):
        x, y = default_collate(samples)
        return x - x.mean(0), y

    def train(collate, **options):
        model = build_model()
        nnlo.fit(model, DataLoader(TensorDataset(X[:28], Y[:28]), BATCH, collate_fn=collate), **TRAINING | options)
        return model.state_dict()

    def collate_halves(samples):
        return [torch.cat(halves) for halves in zip(collate(samples[:7]), collate(samples[7:]), strict=True)]

    assert_same_weights(train(collate, micro_batch=7), train(collate_halves))
    assert_same_weights(train(collate, micro_batch=7, collate_whole=True), train(collate))


def test_whole_batches_are_collated_alike():
    expected, _ = fit_fixed(None, RANDOM_LOADERS["collate_fn"](), collate_whole=True)
    assert_same_weights(fit_fixed(VirtualWorld(4), RANDOM_LOADERS["processes"](), collate_whole=True)[0], expected)


def test_files_train_alike_with_idle_workers(tmp_path):
    path = tmp_path / "samples.h5"
    with h5py.File(path, "w") as file:
        file["features"] = X.numpy()
        file["labels"] = Y.numpy()
    weights, history = fit_fixed(VirtualWorld(6), str(path), batch=BATCH)
    assert_same_weights(weights, fit_fixed(None, str(path), batch=BATCH)[0])
    assert sum("4 micro-batches on 5 workers take 43 % longer" in text for text in history["warnings"]) == 1


def test_a_batch_may_have_fewer_samples_than_there_are_workers():
    loader = DataLoader(TensorDataset(X[:6], Y[:6]), 2)
    assert_same_weights(fit_fixed(VirtualWorld(4), loader)[0], fit_fixed(None, loader)[0])


def test_a_run_resumes_with_changing_shares_and_loses_a_worker(tmp_path):
    loader = RANDOM_LOADERS["collate_fn"]()
    fit_fixed(VirtualWorld(3), loader, checkpoint=tmp_path, epochs=1)
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 2, FaultKind.DIE)])
    with shares_at_random(0):
        weights, history = fit_fixed(world, loader, restore=tmp_path, batch_shares="auto", epochs=4)
    assert history["restored"] and history["lost"]
    expected, _ = fit_fixed(None, loader, epochs=4)
    assert_same_weights(weights, expected)


@pytest.mark.parametrize(
    ("ranks", "processes", "options"), [(0, 0, {}), (4, 1, {"split_batches": True}), (4, 0, FIXED)]
)
def test_graphs_train_and_validate_as_in_plain_torch(ranks, processes, options):
    loader = DataLoader(Graphs(), BATCH, collate_fn=join_graphs, num_workers=processes)
    sizes = []

    def step(model, batch):
        sizes.append(len(batch[2]))
        return graph_loss(model, batch)

    model = build_model()
    world = VirtualWorld(ranks) if ranks else None
    history = nnlo.fit(
        model, loader, loader, step=step, comm=world, **TRAINING | {"micro_batch": MICRO_BATCH} | options
    )
    assert_same_weights(model.state_dict(), loops.train(loops.Alone(), build_model(), loader, loss=graph_loss))
    assert max(sizes) == MICRO_BATCH
    assert history["validations"][-1]["val_loss"] == pytest.approx(
        graph_loss(model, join_graphs(list(Graphs()))).item(), rel=1e-6
    )


def test_a_stream_of_graphs_is_collated_by_micro_batches_and_refused_by_downpour():
    loader = DataLoader(Stream(list(Graphs())), BATCH, collate_fn=lambda graphs: join_graphs(list(map(dict, graphs))))
    with pytest.raises(OptionsError, match="cannot cut batches that come ready-made"):
        nnlo.fit(build_model(), loader, step=graph_loss, micro_batch=MICRO_BATCH, mode="downpour", **TRAINING)
    model = build_model()
    nnlo.fit(model, loader, step=graph_loss, micro_batch=MICRO_BATCH, **TRAINING)
    assert_same_weights(model.state_dict(), loops.train(loops.Alone(), build_model(), loader, loss=graph_loss))


@pytest.mark.parametrize("form", ["ready batches", "collated whole"])
def test_a_map_style_dataset_of_graphs_is_told_what_it_lacks(form):
    loader = DataLoader(Graphs(), BATCH, collate_fn=join_graphs)
    data = DataLoader(list(loader), batch_size=None) if form == "ready batches" else loader
    options = {"split_batches": True, "collate_whole": True} if form == "collated whole" else {}
    with pytest.raises(OptionsError, match="single samples" if form == "ready batches" else "collate_whole") as error:
        nnlo.fit(build_model(), data, step=graph_loss, micro_batch=MICRO_BATCH, **TRAINING | options)
    assert not any(advice in str(error.value) for advice in ("map-style", "__getitem__", "stream"))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("form", ["fit", "fit with ready batches", "loop"])
def test_a_pair_of_like_tensors_is_cut_into_single_samples_in_silence(form, size):
    pairs = list(zip(X[:6], X[:6].tanh(), strict=True))
    loader = DataLoader(pairs, size, collate_fn=lambda samples: tuple(default_collate(samples)))
    model = nn.Linear(X.shape[1], X.shape[1]).to(X.dtype)
    if form == "loop":
        with loops.running(micro_batch=1) as run:
            model, optimizer = run.prepare(model, loops.plain_sgd(model))
            for batch in loader:
                run.accumulate(lambda pair: F.mse_loss(model(pair[0]), pair[1]), batch)
                optimizer.step()
            history = run.finish()
    else:
        data = loader if form == "fit" else DataLoader(list(loader), batch_size=None)
        history = nnlo.fit(model, data, loss="mse", micro_batch=1, **TRAINING)
    assert not history.get("warnings")
