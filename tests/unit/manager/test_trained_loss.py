"""`nnlo.evaluate` scores by the loss that the model was trained with, or refuses."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.errors import OptionsError
from nnlo.model.scores.trained_loss import LossKind, TrainedLoss
from nnlo.model.weight_files import load_weights

X = torch.randn(50, 6, generator=torch.Generator().manual_seed(0))
SHARES = X[:, :3].softmax(1)
CLASSES = SHARES.argmax(1)


def huber(output, labels):
    """Has the name of a built-in loss."""
    return (output - labels).pow(4).mean()


def step(model, batch):
    return huber(model(batch[0]), batch[1])


def train(labels=SHARES, **options):
    model = nn.Linear(6, 3)
    nnlo.fit(model, (X, labels), epochs=1, **options)
    return model


@pytest.mark.parametrize(
    ("options", "plain", "is_stored"),
    [
        ({"loss": "mse"}, F.mse_loss, True),
        ({"loss": nn.L1Loss()}, F.l1_loss, True),
        ({"loss": F.mse_loss}, F.mse_loss, True),
        ({}, F.cross_entropy, True),
        ({"loss": nn.HuberLoss(delta=0.1)}, nn.HuberLoss(delta=0.1), False),
        ({"loss": huber}, huber, False),
        ({"step": step}, huber, False),
    ],
)
def test_the_model_of_fit_and_its_weights_know_the_loss(tmp_path, options, plain, is_stored):
    model = train(output=tmp_path, **options)
    expected = pytest.approx(plain(model(X), SHARES).item())
    assert nnlo.evaluate(model, (X, SHARES))["loss"] == expected
    loaded = nn.Linear(6, 3)
    load_weights(loaded, next(tmp_path.glob("*weights.safetensors")))
    if is_stored:
        assert nnlo.evaluate(loaded, (X, SHARES))["loss"] == expected
    else:
        with pytest.raises(OptionsError, match=r"was trained with the (loss|step) '\w+', which its weights lack"):
            nnlo.evaluate(loaded, (X, SHARES))


def test_a_given_loss_comes_first():
    model = train(loss="mse")
    assert nnlo.evaluate(model, (X, SHARES), loss="mae")["loss"] == pytest.approx(F.l1_loss(model(X), SHARES).item())


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(label_smoothing=0.2), lambda x, y: F.multi_margin_loss(x, y)])
def test_a_classifier_with_a_loss_function_has_an_accuracy(loss):
    model = train(CLASSES, loss=loss)
    expected = {"loss": loss(model(X), CLASSES).item(), "acc": (model(X).argmax(1) == CLASSES).float().mean().item()}
    assert nnlo.evaluate(model, (X, CLASSES)) == pytest.approx(expected)


@pytest.mark.parametrize("labels", [X[:, :1], (X[:, :1] > 0).float(), X[:, :3]])
def test_other_labels_suit_a_loss_function_too(labels, caplog):
    model = nn.Linear(6, labels.shape[1])
    nnlo.fit(model, (X, labels), loss=huber, epochs=1)
    assert nnlo.evaluate(model, (X, labels))["loss"] == pytest.approx(huber(model(X), labels).item())
    assert "WARNING" not in caplog.text


def test_an_unknown_loss_is_the_cross_entropy_only_for_classes():
    model = nn.Linear(6, 3)
    for labels in (CLASSES, F.one_hot(CLASSES).float()):
        assert nnlo.evaluate(model, (X, labels))["loss"] == pytest.approx(F.cross_entropy(model(X), CLASSES).item())
    with pytest.raises(OptionsError, match="are no classes"):
        nnlo.evaluate(model, (X, SHARES))


@pytest.mark.parametrize(
    ("provenance", "kind"),
    [
        ({"loss": "categorical_crossentropy"}, LossKind.DEFAULT),
        ({"loss": "mean_squared_error", "loss_name": "mse"}, LossKind.NAMED),
        ({"loss": "HuberLoss delta=0.1"}, LossKind.FUNCTION),
        ({"loss": "of the step train"}, LossKind.STEP),
        ({"loss": "of the loop"}, LossKind.UNKNOWN),
        ({"loss_name": "os:getcwd"}, LossKind.FUNCTION),
    ],
)
def test_weights_without_a_kind_of_loss_are_read_by_its_description(provenance, kind):
    assert TrainedLoss.read(provenance).kind is kind
