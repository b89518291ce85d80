"""`nnlo.evaluate` scores by the loss that the model was trained with, or refuses."""

import gc
import weakref
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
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


def accuracy(model):
    return (model(X).argmax(1) == CLASSES).float().mean().item()


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1]) + 0.01 * sum(each.abs().sum() for each in model.parameters())


def overwrite_output(model, batch):
    return F.cross_entropy(model(batch[0]).neg_().neg(), batch[1])


def call_twice(model, batch):
    x, y = batch
    return F.cross_entropy(model(-x), y) + F.cross_entropy(model(input=x.view(-1, 6)), y) + model(x).mean()


@pytest.mark.parametrize("step", [classify, overwrite_output, call_twice])
@pytest.mark.parametrize("options", [{}, {"metrics": ["acc"]}, {"micro_batch": 4}, {"comm": VirtualWorld(3)}])
def test_a_step_that_passes_the_features_on_has_metrics(step, options, caplog):
    model = train(CLASSES, step=step)
    expected = {"loss": step(model, (X, CLASSES)).item(), "acc": accuracy(model)}
    assert nnlo.evaluate(model, (X, CLASSES), batch=16, **options) == pytest.approx(expected)
    assert "WARNING" not in caplog.text
    assert not (model._forward_hooks or model._forward_pre_hooks)


def test_a_step_on_dicts_has_metrics():
    samples = [{"image": x, "label": y} for x, y in zip(X, CLASSES, strict=True)]
    model = nn.Linear(6, 3)
    nnlo.fit(model, samples, step=lambda model, batch: classify(model, (batch["image"], batch["label"])), epochs=1)
    assert nnlo.evaluate(model, samples, metrics=["acc", "f1"])["acc"] == pytest.approx(accuracy(model))


def test_a_step_under_inference_mode_has_metrics():
    model = nn.Linear(6, 3)
    scores = nnlo.evaluate(model, (X, CLASSES), step=torch.inference_mode()(classify), metrics=["acc"])
    assert scores["acc"] == pytest.approx(accuracy(model))


def test_only_a_named_metric_replaces_the_number_of_a_step():
    model = train(CLASSES, step=lambda model, batch: {"loss": classify(model, batch), "acc": 7.0})
    assert nnlo.evaluate(model, (X, CLASSES))["acc"] == 7
    assert nnlo.evaluate(model, (X, CLASSES), metrics=["acc"])["acc"] == pytest.approx(accuracy(model))


def test_a_single_logit_of_a_step_has_an_accuracy(caplog):
    def hinge(model, batch):
        return (1 - model(batch[0]).squeeze(1) * (2 * batch[1] - 1)).relu().mean()

    model = nn.Linear(6, 1)
    labels = (CLASSES == 0).long()
    nnlo.fit(model, (X, labels), step=hinge, epochs=1)
    expected = ((model(X)[:, 0] > 0) == labels).float().mean().item()
    assert nnlo.evaluate(model, (X, labels))["acc"] == pytest.approx(expected)
    assert "WARNING" not in caplog.text


def test_a_regression_by_a_step_has_no_accuracy():
    model = train(X[:, :3], step=step)
    assert list(nnlo.evaluate(model, (X, X[:, :3]))) == ["loss"]
    error = F.l1_loss(model(X), X[:, :3]).item()
    assert nnlo.evaluate(model, (X, X[:, :3]), metrics=["mae"])["mae"] == pytest.approx(error)


@pytest.mark.parametrize(
    "prepare",
    [
        lambda x, y: (x - 1, y),
        lambda x, y: (x.sub_(1), y),
        lambda x, y: (x, 2 - y),
        lambda x, y: (x - 1 if len(x) == 2 else x, y),
    ],
    ids=["features", "in place", "labels", "last batch"],
)
def test_a_step_that_prepares_its_batch_has_no_metrics(prepare):
    model = train(CLASSES, step=lambda model, batch: classify(model, prepare(*batch)))
    assert list(nnlo.evaluate(model, (X, CLASSES), batch=16)) == ["loss"]
    with pytest.raises(OptionsError, match=r"'output' and 'labels'.* the step '<lambda>' from fit\(\).*give loss="):
        nnlo.evaluate(model, (X, CLASSES), batch=16, metrics=["acc"])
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
