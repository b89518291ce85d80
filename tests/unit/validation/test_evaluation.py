"""What `nnlo.evaluate` holds, and the sizes of the batches that are scored."""

import h5py
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.profiler import profile
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE
from tests.support.hdf5 import copy_file
from tests.support.scored import Size, X, Y, build, contrastive, score_plainly


def step(model, batch):
    output = model(batch[0])
    return {"loss": F.cross_entropy(output, batch[1]), "output": output, "labels": batch[1]}


@pytest.mark.parametrize("options", [{}, {"step": step}, {"class_weights": "balanced"}])
def test_the_weights_are_not_copied(options):
    model = nn.Sequential(nn.Linear(5, 250), *(nn.Linear(250, 250) for _ in range(60)), nn.Linear(250, 3))
    with profile(profile_memory=True) as recorded:
        nnlo.evaluate(model, (X[:4], Y[:4]), **options)
    allocated = sum(max(0, event.self_cpu_memory_usage) for event in recorded.events())
    assert 0 < allocated < 0.3 * sum(parameter.nbytes for parameter in model.parameters())


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_watching_the_first_batch_leaves_a_transformer_its_fast_path():
    class Encoder(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 8, batch_first=True), 1)

        def forward(self, x):
            padding = (torch.arange(5) > 2).expand(len(x), 5)
            return self.layers(x[..., None] * torch.arange(4), src_key_padding_mask=padding).mean(1)

    model = Encoder().eval()
    with torch.no_grad():
        expected = step(model, (X, Y))["loss"].item()
    assert nnlo.evaluate(model, (X, Y), step=step, metrics=["acc"])["loss"] == pytest.approx(expected)
    scores = nnlo.evaluate(model, (X, Y), step=lambda *arguments: step(*arguments)["loss"], metrics=["acc"], batch=7)
    assert scores["loss"] == pytest.approx(expected)
    assert not torch.overrides.has_torch_function((X,))


def test_batch_all_gives_the_loss_all_samples():
    x = X.repeat(4, 1)
    y = Y.repeat(4)
    expected = contrastive(build()(x), y).item()
    assert nnlo.evaluate(build(), (x, y), loss=contrastive, batch="all")["loss"] == pytest.approx(expected)


@pytest.fixture
def file_of_33(tmp_path):
    with h5py.File(tmp_path / "data.h5", "w") as file:
        file.update(features=X[:33], labels=Y[:33])
    return tmp_path / "data.h5"


def step_with_size(model, batch):
    return {"loss": step(model, batch)["loss"], "size": float(len(batch[1]))}


@pytest.mark.parametrize(
    "options", [{"metrics": [Size]}, {"step": step_with_size}, {"validation_step": step_with_size}]
)
@pytest.mark.parametrize(("val_batch", "expected"), [(None, 11), (33, 33)])
def test_a_file_is_validated_in_the_batches_that_were_asked_for(file_of_33, options, val_batch, expected):
    history = nnlo.fit(build(), file_of_33, copy_file(file_of_33), batch=11, val_batch=val_batch, epochs=1, **options)
    assert history["epochs"][-1]["val_size"] == expected


@pytest.mark.parametrize(("val_batch", "expected"), [(None, 3), (11, 11)])
def test_evaluate_takes_the_same_batches_as_fit(file_of_33, val_batch, expected):
    assert nnlo.evaluate(build(), file_of_33, batch=3, val_batch=val_batch, metrics=[Size])["size"] == expected


def test_val_batch_replaces_the_size_of_a_loader_but_not_of_its_batches(caplog):
    loader = DataLoader(TensorDataset(X[:33], Y[:33]), 3)
    assert nnlo.evaluate(build(), loader, val_batch=11, metrics=[Size])["size"] == 11
    assert "give only one" not in caplog.text
    with pytest.raises(OptionsError, match="its items look like batches"):
        nnlo.evaluate(build(), list(loader), val_batch=11)


def test_val_batch_applies_to_a_split():
    def count(model, batch):
        return torch.tensor(float(len(batch[1])))

    history = nnlo.fit(build(), (X, Y), train_split=0.5, val_batch=9, validation_step=count, epochs=1)
    assert history["epochs"][0]["val_loss"] == 9


def test_val_batch_is_refused_for_batches_that_come_ready_made():
    loader = DataLoader(TensorDataset(X, Y), batch_sampler=[[0, 1], [2]])
    with pytest.raises(OptionsError, match="`val_batch` has no effect"):
        nnlo.fit(build(), (X, Y), loader, val_batch=9)


def test_val_batch_is_an_option_of_a_search_unless_build_takes_it():
    def build_with(val_batch):
        assert val_batch == 9
        return build()

    for function, size in ((build, 9), (build_with, 30)):
        options = {"loss": contrastive, "batch": 30, "val_batch": 9, "epochs": 1, "num_iterations": 1}
        result = nnlo.search(function, {"lr": [0.0, 1e-12]}, (X, Y), (X, Y), **options)
        assert result.best_value == pytest.approx(score_plainly("contrastive", size))


def test_the_warning_of_a_loss_without_value_names_val_batch():
    def masked(output, labels):
        return F.cross_entropy(output[labels >= 0], labels[labels >= 0])

    labels = Y[:20].masked_fill(torch.arange(20) < 10, -1)
    history = nnlo.fit(build(), (X, Y), (X[:20], labels), loss=masked, metrics=[], batch=10, epochs=1)
    assert any("val_loss is nan" in text and "`val_batch`" in text for text in history["warnings"])


@pytest.fixture
def balanced_model():
    WARNED_ONCE.clear()
    model = nn.Sequential(nn.Linear(5, 4), nn.Linear(4, 3))
    nnlo.fit(model, (X[:40], Y[:40]), class_weights="balanced", epochs=1)
    return model


def compute_balanced_accuracy(model, labels):
    hits = model(X).argmax(1) == labels
    return torch.stack([hits[labels == label].float().mean() for label in labels.unique()]).mean().item()


def test_the_class_weights_of_the_training_get_a_warning(balanced_model, caplog):
    nnlo.evaluate(balanced_model, (X, Y), class_weights="balanced")
    assert "takes the class weights of the model's training" in caplog.text


@pytest.mark.slow
def test_the_advice_of_that_warning_gives_the_balanced_accuracy(balanced_model):
    metrics = pytest.importorskip("sklearn.metrics")
    scores = nnlo.evaluate(balanced_model, (X, Y), batch=7, metrics=[metrics.balanced_accuracy_score])
    assert list(scores.values())[1] == pytest.approx(compute_balanced_accuracy(balanced_model, Y))


@pytest.mark.parametrize("classes", [5, 2])
def test_with_another_head_balanced_weights_count_the_given_data(balanced_model, classes, caplog):
    balanced_model[1] = nn.Linear(4, classes)
    labels = torch.arange(len(X)).square() % 7 % classes
    scores = nnlo.evaluate(balanced_model, (X, labels), class_weights="balanced")
    assert scores["acc"] == pytest.approx(compute_balanced_accuracy(balanced_model, labels))
    assert "another number of classes" in caplog.text
