"""Trainings with weights on the virtual clock, against plain torch."""

import h5py
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from nnlo import Algo, Callback, H5Data, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.model.metric_sums import weighted_sum_names
from nnlo.reporting.loggers.progress import RecentMeans
from nnlo.training.recorder import EpochRecorder
from tests.support.hdf5 import copy_file
from tests.support.jobs import Batches, Built, labelled, on_one_host, train_here

TABLE = torch.tensor([1.0, 6.0, 0.5, 2.0])
TORCH_LOSS = nn.CrossEntropyLoss(TABLE, ignore_index=-1)
X, Y = labelled(48)
Y[:8] = Y[20:23] = -1
W = np.random.default_rng(1).uniform(-0.5, 3, 48).astype(np.float32)
W[8:16] = -np.abs(W[8:16]) / 10
BALANCED = torch.tensor(37 / (4 * np.bincount(Y[Y >= 0]))).float()


def linear():
    torch.manual_seed(0)
    return nn.Linear(8, 4)


def weights_of(table):
    return torch.tensor(W) * table[Y] * torch.tensor(Y >= 0)


def losses_of(model):
    return F.cross_entropy(model(torch.tensor(X)), torch.tensor(Y), ignore_index=-1, reduction="none")


@torch.no_grad()
def expected(model, table=BALANCED):
    weights = weights_of(table)
    right = (model(torch.tensor(X)).argmax(1) == torch.tensor(Y)).float()
    return {"loss": float(weights @ losses_of(model) / weights.sum()), "acc": float(weights @ right / weights.sum())}


def written(path, rows):
    with h5py.File(path, "w") as file:
        file.update(features=X[rows], labels=Y[rows], w=W[rows])
    return str(path)


@pytest.fixture
def files(tmp_path):
    return [written(tmp_path / "a.h5", slice(0, 19)), written(tmp_path / "b.h5", slice(19, None))]


def manager_of(files, world=None, algo=None, data=None, epochs=1, val=None, model=linear, **options):
    data = data or H5Data(5, sample_weights_name="w", class_weights="balanced", ignore_label=-1)
    val = None if "train_split" in options else val or list(map(copy_file, files))
    return MPIManager(world, data, algo or Algo(lr=0.0), Built(model), epochs, files, val, output=None, **options)


def assert_means(entry, means, prefix=""):
    assert {name: entry[prefix + name] for name in means} == pytest.approx(means, rel=1e-5)


@pytest.mark.parametrize(
    ("world", "settings", "options"),
    [
        (lambda: None, {}, {}),
        (lambda: VirtualWorld(4), {"sync_every": 2}, {}),
        (lambda: on_one_host(3), {}, {}),
        (lambda: VirtualWorld(5), {}, {"num_processes": 2}),
        (lambda: VirtualWorld(7), {}, {"num_masters": 3}),
        (lambda: VirtualWorld(4), {"mode": "allreduce"}, {}),
    ],
)
def test_means_are_over_the_whole_epoch_on_any_ranks(files, world, settings, options):
    history = manager_of(files, world(), Algo(lr=0.0, **settings), model_accuracy=True, **options).train()
    [entry] = history["epochs"]
    assert_means(entry, expected(linear()))
    assert_means(entry, expected(linear()), "val_")
    assert_means(entry["training_set"], expected(linear()))
    assert not [name for name in entry if "weight" in name]


def test_each_node_of_a_graph_is_validated_with_the_weights(files):
    [entry] = manager_of(files, VirtualWorld(4), Algo(mode="dsgd", lr=0.0)).train()["epochs"]
    assert_means(entry, expected(linear()))
    assert len(entry["nodes"]) == 3
    for node in entry["nodes"].values():
        assert_means(node, expected(linear()), "val_")


@pytest.mark.parametrize(
    ("ranks", "batch", "settings", "options"),
    [
        (2, 8, {}, {}),
        (3, 4, {"mode": "allreduce"}, {}),
        (3, 4, {"synchronous": True}, {}),
        (4, 8, {}, {"num_processes": 3}),
    ],
)
def test_training_equals_a_plain_loop_even_if_a_batch_has_no_or_negative_weight(ranks, batch, settings, options):
    data = Batches([(X[at : at + batch], [Y[at : at + batch], W[at : at + batch]]) for at in range(0, 48, batch)])
    data.has_sample_weights = True
    data.class_weights = TABLE.tolist()
    data.ignore_label = -1
    run = train_here(VirtualWorld(ranks), data, Algo("sgd", lr=0.3, **settings), linear, **options)
    model = linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    weights = weights_of(TABLE)
    for at in range(0, 48, 8):
        optimizer.zero_grad()
        ((weights * losses_of(model))[at : at + 8].mean() / weights.mean()).backward()
        optimizer.step()
    torch.testing.assert_close(run.state, dict(model.state_dict()))


def test_evaluation_and_the_check_of_data_take_the_weights(files):
    manager = manager_of(files)
    assert_means(manager.evaluate(), expected(linear()), "val_")
    assert not [line for line in manager.check_data() if "WRONG" in line]
    data = H5Data(5, sample_weights_name="w", class_weights=TABLE.numpy(), ignore_label=-1)
    assert_means(manager_of([], data=data, val=files).evaluate(), expected(linear(), TABLE), "val_")
    with pytest.raises(DataError, match="--class-weights balanced counts the labels of --train-data: no files"):
        manager_of([], val=files).evaluate()


def test_balanced_weights_count_only_the_classes_that_are_trained_on(files):
    [entry] = manager_of(files, classes="0-1").train()["epochs"]
    assert_means(entry, expected(linear(), BALANCED * torch.tensor([1, 1, 0, 0])))


def test_a_loss_of_torch_with_weights_reports_its_value_for_the_whole_set(files):
    algo = Algo(lr=0.0, loss=f"{__name__}:TORCH_LOSS")
    [entry] = manager_of(files, VirtualWorld(3), algo, H5Data(5)).train()["epochs"]
    whole = TORCH_LOSS(linear()(torch.tensor(X)), torch.tensor(Y)).item()
    assert [entry["loss"], entry["val_loss"]] == pytest.approx([whole, whole])


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = linear()

    def forward(self, x):
        return self.layer(x), -self.layer(x)


def test_each_of_several_outputs_has_a_mean_of_its_own(tmp_path):
    other = np.where(np.arange(48) % 3, -1, Y[::-1])
    with h5py.File(tmp_path / "two.h5", "w") as file:
        file.update({"features": X, "labels/a": Y, "labels/b": other})
    manager = manager_of([str(tmp_path / "two.h5")], VirtualWorld(3), data=H5Data(5, ignore_label=-1), model=TwoHeads)
    outputs = TwoHeads()(torch.tensor(X))
    pairs = zip(outputs, (Y, other), strict=True)
    whole = sum(F.cross_entropy(output, torch.tensor(y), ignore_index=-1).item() for output, y in pairs)
    manager.check_data()
    evaluated = manager.evaluate()["val_loss"]
    [entry] = manager.train()["epochs"]
    assert [evaluated, entry["loss"], entry["val_loss"]] == pytest.approx([whole] * 3)


def test_a_progress_line_has_the_weighted_means_of_its_updates(files):
    recent = RecentMeans()

    class Collect(Callback):
        changes_training = False

        def on_train_batch_end(self, batch, logs):
            assert list(logs) == ["samples", "epoch", "staleness", "loss", "acc"]
            recent.add(logs)

    manager_of(files, callbacks=[Collect()]).train()
    assert recent.pop_means()[0] == pytest.approx(expected(linear()), rel=1e-5)


def test_a_run_resumes_within_an_epoch_to_the_same_means(files, tmp_path):
    whole = manager_of(files, algo=Algo(lr=0.1)).train()["epochs"][-1]

    class Stop(Callback):
        changes_training = False

        def on_train_batch_end(self, batch, logs):
            if batch == 3:
                self.manager.stop("enough", at_once=True)

    first = manager_of(files, algo=Algo(lr=0.1), checkpoint=tmp_path / "saved", callbacks=[Stop()]).train()
    assert not first["epochs"]
    [entry] = manager_of(files, algo=Algo(lr=0.1), restore=tmp_path / "saved").train()["epochs"]
    assert (entry["loss"], entry["val_loss"]) == (whole["loss"], whole["val_loss"])


def test_sums_that_were_saved_without_weights_count_by_their_samples():
    before = EpochRecorder(("loss", "acc"), float)
    before.record_update(1, 10, [20.0, 5.0], 0, 0.0)
    recorder = EpochRecorder(weighted_sum_names(("loss", "acc"), 1), float)
    recorder.load_state_dict(before.state_dict())
    recorder.record_update(1, 10, [4.0, 10.0, 2.0, 10.0], 0, 0.0)
    assert_means(recorder.close_epoch(1, 20, None), {"loss": 2.0, "acc": 0.75})


@pytest.mark.parametrize(
    ("weights", "message"),
    [(-np.ones(48), "training labels add up to -37, and"), (np.where(Y == 3, np.nan, 1), "the weight in row 9 is nan")],
)
def test_weights_without_a_mean_are_refused(weights, message):
    data = Batches([(X, [Y, weights])])
    data.has_sample_weights = True
    data.ignore_label = -1
    with pytest.raises(DataError, match=message):
        train_here(VirtualWorld(3), data, Algo(), linear)


def test_validation_data_cannot_have_other_weights(files):
    with pytest.raises(OptionsError, match="only one of data and val_data has sample weights"):
        manager_of(files, val_data=H5Data(5))
    with pytest.raises(OptionsError, match="the ignore_label of data applies to validation too"):
        manager_of(files, val_data=H5Data(5, sample_weights_name="w", ignore_label=3))


@pytest.mark.parametrize("name", ["weight of loss", "val_weight of acc", "val_f1"])
def test_internal_sums_are_neither_accepted_nor_offered_as_metrics(files, tmp_path, name):
    for options in ({"keep_best": [name, "max"], "checkpoint": tmp_path / "saved"}, {"target_metric": f"{name},>,1"}):
        with pytest.raises(OptionsError, match="val_acc") as caught:
            manager_of(files, **options).train()
        assert "weight of" not in str(caught.value).replace(name, "")
