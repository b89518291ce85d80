"""With `collate_whole`, a `collate_fn` that mixes or pads the samples gives the weights of one process."""

import re
from types import SimpleNamespace

import h5py
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.collations import (
    BATCH,
    COLLATIONS,
    IMAGES,
    LOADERS,
    SEQUENCES,
    VIEWS,
    build_model,
    list_images,
    listed_loss,
    mirror,
    mixed_loss,
    views_loss,
)
from tests.support.random_shares import shares_at_random
from tests.support.split_cases import Stream, assert_same_training, assert_same_weights

WHOLE = {"split_batches": True, "collate_whole": True, "epochs": 2, "verbose": False}
TRAINING = {**WHOLE, "optimizer": loops.momentum_sgd, "scheduler": loops.halving}
X = torch.stack([sequence[0] for sequence in SEQUENCES])


class StopBeforeTheShortBatch(nnlo.Callback):
    changes_training = True

    def on_train_batch_end(self, batch, logs):
        if logs["samples"] == 3 * BATCH:
            self.manager.stop("interrupted", at_once=True)


def fit(world, loader, step, **options):
    model = build_model()
    history = nnlo.fit(model, loader, step=step, comm=world, **TRAINING | options)
    return model.state_dict(), history


@pytest.mark.sampled(1)
@pytest.mark.parametrize("collation", COLLATIONS)
@pytest.mark.parametrize("form", LOADERS)
def test_workers_with_shares_resume_as_one_process(form, collation, tmp_path):
    collate, loss = COLLATIONS[collation]
    loader = LOADERS[form](collate)
    alone = fit(None, loader, loss)
    assert alone[1]["epochs"][0]["samples"] == len(SEQUENCES)
    if collation != "random":
        assert_same_weights(alone[0], loops.train(loops.Alone(), build_model(), loader, loss=loss))
    fit(VirtualWorld(3), loader, loss, checkpoint=tmp_path, callbacks=[StopBeforeTheShortBatch()])
    resumed = fit(VirtualWorld(4), loader, loss, restore=tmp_path, batch_shares=[3, 2, 2])
    assert resumed[1]["restored"]
    assert_same_training(resumed, alone)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["dataset", "processes"])
def test_shares_may_change_and_a_worker_may_be_lost(form):
    collate, loss = COLLATIONS["random"]
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 2, FaultKind.DIE)])
    with shares_at_random(0):
        result = fit(world, LOADERS[form](collate), loss, batch_shares="auto", epochs=4)
    assert result[1]["lost"]
    assert_same_training(result, fit(None, LOADERS[form](collate), loss, epochs=4))


def test_the_collate_fn_never_gets_a_part():
    sizes = set()

    def collate(sequences):
        sizes.add(len(sequences))
        return mirror(sequences)

    fit(VirtualWorld(4), LOADERS["dataset"](collate), mixed_loss)
    assert sizes == {BATCH, 2}


@pytest.mark.parametrize("collation", ["padding", "lists"])
def test_a_stream_needs_no_option(collation):
    collate, loss = COLLATIONS[collation]
    loader = LOADERS["stream"](collate)
    weights, _ = fit(VirtualWorld(4), loader, loss, collate_whole=False)
    assert_same_weights(weights, loops.train(loops.Alone(), build_model(), loader, loss=loss))


def test_a_search_collates_whole_batches():
    def search(world):
        loader = LOADERS["dataset"](mirror)
        space = {"lr": [0.1, 0.01]}
        options = {"step": mixed_loss, "hyper_opt": "grid", "trials": 2, **WHOLE}
        return nnlo.search(build_model, space, loader, loader, comm=world, **options).best_model.state_dict()

    assert_same_weights(search(VirtualWorld(4)), search(None))


@pytest.mark.parametrize("form", ["arrays", "tensors", "file"])
def test_data_without_a_collate_step_are_refused(form, tmp_path):
    with h5py.File(tmp_path / "samples.h5", "w") as file:
        file.update(features=X.numpy(), labels=X.numpy())
    data = {"arrays": (X, X), "tensors": DataLoader(TensorDataset(X, X), BATCH), "file": tmp_path / "samples.h5"}
    with pytest.raises(OptionsError, match="`collate_whole` has no effect, since the batches are rows of arrays"):
        fit(VirtualWorld(3), data[form], None, loss="mse")


@pytest.mark.parametrize(
    ("collate", "text"),
    [
        (lambda sequences: mirror(sequences)[0].T, r"a batch of 7 has an array of shape \(4, 7\)"),
        (lambda sequences: SimpleNamespace(parts=mirror(sequences)), "no array or list of 7 samples in a SimpleNames"),
    ],
    ids=["time first", "plain object"],
)
def test_batches_that_cannot_be_cut_are_refused(collate, text):
    with pytest.raises(OptionsError, match=text):
        fit(VirtualWorld(3), LOADERS["dataset"](collate), mixed_loss)


@pytest.mark.parametrize("form", [list, Stream])
def test_a_list_of_default_collate_holds_fields_at_any_batch_size(form):
    loader = DataLoader(form(VIEWS), 3)
    weights, _ = fit(VirtualWorld(3), loader, views_loss)
    assert_same_weights(weights, loops.train(loops.Alone(), build_model(), loader, loss=views_loss))


@pytest.mark.parametrize(("size", "options"), [(4, {}), (3, {"collate_whole": False})])
def test_three_images_of_three_channels_are_refused_with_ways_that_work(size, options):
    text = r"batch\[0\] may hold 3 samples.* \(3, 4\).* another batch size, or drop `collate_whole`"
    with pytest.raises(OptionsError, match=text):
        fit(VirtualWorld(3), DataLoader(IMAGES, 3, collate_fn=list_images), listed_loss)
    loader = DataLoader(IMAGES, size, collate_fn=list_images)
    weights, _ = fit(VirtualWorld(3), loader, listed_loss, **options)
    assert_same_weights(weights, loops.train(loops.Alone(), build_model(), loader, loss=listed_loss))


def test_a_short_batch_of_two_samples_is_no_pair():
    def loss(model, images):
        return model(torch.stack(images)).square().mean()

    loader = DataLoader([image[:2] for image, _ in IMAGES], 3, collate_fn=list)
    weights, _ = fit(VirtualWorld(4), loader, loss)
    assert_same_weights(weights, loops.train(loops.Alone(), build_model(), loader, loss=loss))


def test_ready_lists_of_samples_are_not_counted_by_their_rows():
    loader = DataLoader([[{"image": image} for image, _ in IMAGES[:4]]] * 2, batch_size=None)

    def loss(model, batch):
        return model(batch[0]["image"]).mean()

    weights, history = fit(VirtualWorld(3), loader, loss, collate_whole=False)
    assert_same_weights(weights, loops.train(loops.Alone(), build_model(), loader, loss=loss))
    assert re.search(r"each batch whole.* batch may hold 4 samples", history["warnings"][0])
