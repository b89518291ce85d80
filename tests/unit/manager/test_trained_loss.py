"""`nnlo.evaluate` scores by the loss that the model was trained with, or refuses."""

import gc
import weakref
from functools import partial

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


class Cosh(nn.Module):
    def forward(self, x, y):
        return (x - y).cosh().mean()


def test_each_of_several_models_keeps_its_own_loss():
    losses = [partial(F.huber_loss, delta=0.1), huber, Cosh(), nn.L1Loss()]
    models = [train(loss=loss) for loss in losses]
    for model, loss in zip(models, losses, strict=True):
        assert nnlo.evaluate(model, (X, SHARES))["loss"] == pytest.approx(loss(model(X), SHARES).item())


def test_a_model_that_its_loss_refers_to_is_freed_after_the_next_training():
    def train_with_penalty():
        model = nn.Linear(6, 3)
        nnlo.fit(model, (X, SHARES), loss=lambda x, y: huber(x, y) + model.weight.abs().sum(), epochs=1)
        return weakref.ref(model)

    first = train_with_penalty()
    train_with_penalty()
    gc.collect()
    assert first() is None


def test_a_refusal_says_that_the_step_is_from_the_training():
    model = train(CLASSES, step=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]))
    with pytest.raises(OptionsError, match=r"has taken the step '<lambda>' from fit\(\).*give loss="):
        nnlo.evaluate(model, (X, CLASSES), metrics=["acc"])
    scores = nnlo.evaluate(model, (X, CLASSES), metrics=["acc"], loss=F.cross_entropy)
    assert scores["acc"] == pytest.approx((model(X).argmax(1) == CLASSES).float().mean().item())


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


def power(output, labels, exponent):
    return (output - labels).abs().pow(exponent).mean()


@pytest.mark.parametrize(
    ("space", "options"),
    [
        ({"exponent": [4]}, {"loss": power}),
        ({"lr": [0.1]}, {"step": step}),
        ({"lr": [0.1]}, {"step": lambda model, batch: 2 * step(model, batch), "validation_step": step}),
    ],
)
def test_the_best_model_of_a_search_knows_the_loss_of_its_trial(space, options):
    data = X, SHARES
    model = nnlo.search(lambda: nn.Linear(6, 3), space, data, train_split=0.8, epochs=1, **options).best_model
    assert nnlo.evaluate(model, data)["loss"] == pytest.approx(huber(model(X), SHARES).item())


def test_the_best_model_of_a_step_with_optimizers_asks_for_a_loss():
    def manual(model, batch, optimizers):
        loss = step(model, batch)
        loss.backward()
        optimizers[0].step()
        return loss

    options = {"step": manual, "optimizer": lambda model: [torch.optim.SGD(model.parameters())], "epochs": 1}
    model = nnlo.search(lambda: nn.Linear(6, 3), {"lr": [0.1]}, (X, SHARES), (X, SHARES), **options).best_model
    with pytest.raises(OptionsError, match=r"give evaluate\(\) a loss to score by"):
        nnlo.evaluate(model, (X, SHARES))
