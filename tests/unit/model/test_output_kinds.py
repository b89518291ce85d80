"""Metrics read outputs and labels as what they are, whatever the loss; scikit-learn is the reference."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from sklearn import metrics as sk
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE, warn_once
from nnlo.model import WholeSetMetric

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(60, 3, generator=GENERATOR)
X[:2] = 0.4  # the logits of the first samples look like probabilities
VALUES = X + torch.randn(60, 3, generator=GENERATOR)
CLASSES = VALUES.argmax(1)
TAGS = (VALUES > 0).float()
TAGS[:20] = torch.eye(3)[CLASSES[:20]]  # and the first batch looks one-hot
BINARY = TAGS[:, :1]


def make_model(outputs, *ending):
    """A model that passes on the first columns of its input."""
    layer = nn.Linear(3, outputs)
    nn.init.eye_(layer.weight)
    nn.init.zeros_(layer.bias)
    return nn.Sequential(layer, *ending)


def measure(model, labels, lr=1e-12, **options):
    return nnlo.fit(model, (X, labels), (X, labels), lr=lr, batch=16, epochs=1, verbose=False, **options)["epochs"][0]


def dice(output, labels):
    return 1 - 2 * (output * labels).sum() / (output + labels).sum()


class SigmoidInEval(nn.Module):
    def forward(self, x):
        return x if self.training else x.sigmoid()


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize(
    ("ending", "loss", "boundary"),
    [
        (nn.Sigmoid(), dice, 0),
        (nn.Identity(), lambda output, labels: dice(output.sigmoid(), labels), 0),
        (nn.LogSigmoid(), lambda output, labels: dice(output.exp(), labels), 0),
        (SigmoidInEval(), F.binary_cross_entropy_with_logits, 0),
        (nn.Identity(), F.mse_loss, 0.5),
    ],
    ids=["probabilities", "logits", "logarithms", "by mode", "fitted values"],
)
def test_two_classes_with_an_own_loss(ending, loss, boundary, in_step):
    def step(model, batch):
        output = model(batch[0])
        return {"loss": loss(output, batch[1]), "output": output.detach(), "labels": batch[1]}

    options = {"step": step} if in_step else {"loss": loss}
    entry = measure(make_model(1, ending), BINARY, metrics=["acc", "f1", sk.recall_score], **options)
    predicted = X[:, 0] > boundary
    assert [entry["acc"], entry["val_acc"]] == pytest.approx([sk.accuracy_score(BINARY, predicted)] * 2)
    assert entry["val_f1"] == pytest.approx(sk.f1_score(BINARY, predicted))
    assert entry["val_recall_score"] == pytest.approx(sk.recall_score(BINARY, predicted))


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize(("kind", "boundary"), [("logits", 0), ("probabilities", 0.5), ("log_probabilities", -0.693)])
def test_a_given_kind_decides_and_no_other_weights_are_tried(kind, boundary, in_step):
    def step(model, batch):
        output = model(batch[0])
        return {"loss": dice(output.sigmoid(), batch[1]), "output": output.detach(), "labels": batch[1]}

    model = make_model(1, nn.Tanh())
    first_weights = []
    model.register_forward_pre_hook(lambda model, _: first_weights.append(model[0].weight[0, 0].item()))
    options = {"step": step} if in_step else {"loss": lambda output, labels: dice(output.sigmoid(), labels)}
    entry = measure(model, BINARY, metrics=["acc", "f1"], output_kind=kind, **options)
    predicted = X[:, 0].tanh() > boundary
    assert [entry["acc"], entry["val_acc"]] == pytest.approx([sk.accuracy_score(BINARY, predicted)] * 2)
    assert entry["val_f1"] == pytest.approx(sk.f1_score(BINARY, predicted))
    assert first_weights == pytest.approx([1] * len(first_weights))


def test_a_kind_is_refused_beside_a_loss_that_defines_it():
    with pytest.raises(OptionsError, match="already says what the model returns: drop `output_kind`"):
        measure(make_model(1), BINARY, loss=nn.BCEWithLogitsLoss(), output_kind="probabilities")


def test_an_unknown_kind_is_refused():
    with pytest.raises(OptionsError, match=r"output.kind.*logits, probabilities"):
        nnlo.Algo(output_kind="chances")


def test_observing_the_output_does_not_change_the_training():
    states = []
    for metrics in (["mae"], ["acc"]):
        model = make_model(1, nn.BatchNorm1d(1), nn.Dropout(), nn.Sigmoid())
        measure(model, BINARY, lr=0.1, loss=dice, metrics=metrics, seed=1)
        states.append(model.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)


@pytest.mark.parametrize("ending", [nn.Identity(), nn.Softmax(1), nn.LogSoftmax(1)], ids=str)
@pytest.mark.filterwarnings("ignore:The y_pr.* values do not sum to one")
def test_several_classes_with_an_own_loss(ending):
    metrics = ["auc", sk.log_loss, sk.cohen_kappa_score, partial(sk.precision_score, average="macro")]
    entry = measure(make_model(3, ending), CLASSES, loss=F.multi_margin_loss, metrics=metrics)
    chances = X.double().softmax(1)
    assert entry["val_auc"] == pytest.approx(sk.roc_auc_score(CLASSES, chances, multi_class="ovr"))
    assert entry["val_log_loss"] == pytest.approx(sk.log_loss(CLASSES, chances))
    assert entry["val_cohen_kappa_score"] == pytest.approx(sk.cohen_kappa_score(CLASSES, X.argmax(1)))
    assert entry["val_precision_score"] == pytest.approx(sk.precision_score(CLASSES, X.argmax(1), average="macro"))


def test_several_labels_a_sample_on_several_ranks():
    metrics = ["binary_acc", "f1", sk.roc_auc_score, sk.r2_score]
    entry = measure(make_model(3, nn.Sigmoid()), TAGS, loss=dice, metrics=metrics, comm=VirtualWorld(3))
    assert entry["binary_acc"] == pytest.approx(1 - sk.hamming_loss(TAGS, X > 0))
    assert entry["val_f1"] == pytest.approx(sk.f1_score(TAGS, X > 0, average="macro"))
    assert entry["val_roc_auc_score"] == pytest.approx(sk.roc_auc_score(TAGS, X))
    assert entry["val_r2_score"] == pytest.approx(sk.r2_score(TAGS, X.sigmoid()), abs=1e-6)


@pytest.mark.parametrize("shape", [(60, 3), (60, 1, 3)])
@pytest.mark.parametrize("weights", [[1.0], [-1.0, 1.0]])
def test_a_mask_with_or_without_an_axis_for_its_channel(weights, shape):
    model = nn.Sequential(nn.Unflatten(1, (1, 3)), nn.Conv1d(1, len(weights), 1, bias=False))
    model[1].weight.data = torch.tensor(weights).reshape(-1, 1, 1)

    def loss(output, mask):
        return dice(output[:, -1].sigmoid(), mask.flatten(1))

    entry = measure(model, TAGS.reshape(shape), loss=loss, metrics=["acc", sk.jaccard_score])
    assert entry["acc"] == pytest.approx(sk.accuracy_score(TAGS.flatten(), X.flatten() > 0))
    assert entry["val_jaccard_score"] == pytest.approx(sk.jaccard_score(TAGS.flatten(), X.flatten() > 0))


def test_scikit_learn_does_not_get_ignored_labels():
    kept = torch.arange(60) % 4 > 0
    entry = measure(make_model(3), CLASSES.where(kept, -100), loss=nn.CrossEntropyLoss(), metrics=[sk.accuracy_score])
    assert entry["val_accuracy_score"] == pytest.approx(sk.accuracy_score(CLASSES[kept], X[kept].argmax(1)))


def test_functions_for_a_regression_of_integers():
    counts = VALUES.round().long()
    metrics = {
        "pinball": partial(sk.mean_pinball_loss, alpha=0.9),
        "bias": lambda y_true, y_pred: (y_pred - y_true).mean(),
        "r2": WholeSetMetric(lambda output, labels: sk.r2_score(labels, output)),
    }
    entry = measure(make_model(3), counts, loss="mse", metrics=metrics)
    assert [entry["pinball"], entry["val_pinball"]] == pytest.approx([sk.mean_pinball_loss(counts, X, alpha=0.9)] * 2)
    assert entry["val_bias"] == pytest.approx(float((X - counts).mean()), abs=1e-6)
    assert entry["val_r2"] == pytest.approx(sk.r2_score(counts, X))


@pytest.mark.parametrize(
    ("metric", "message"),
    [
        (sk.f1_score, r"fails with 3 classes .* functools.partial\(f1_score, ...\)"),
        (sk.make_scorer(sk.f1_score), r"give metrics=\[f1_score\]"),
        (sk.confusion_matrix, "not one number"),
        (sk.hinge_loss, "takes neither classes nor probabilities"),
    ],
)
def test_a_function_of_scikit_learn_that_cannot_work_is_refused_before_training(metric, message):
    model = make_model(3)
    with pytest.raises(OptionsError, match=message):
        measure(model, CLASSES, lr=1.0, metrics=[metric])
    assert torch.equal(model(X), X)


@pytest.mark.parametrize("labels", [VALUES, VALUES.sigmoid(), VALUES.exp().long(), TAGS])
def test_the_default_loss_refuses_the_targets_of_other_tasks(labels):
    with pytest.raises(OptionsError, match=r"neither classes nor probabilities .* loss='mse'"):
        measure(make_model(3), labels)


@pytest.mark.parametrize(("labels", "loss"), [(VALUES.softmax(1) * BINARY, None), (TAGS, "categorical_crossentropy")])
def test_cross_entropy_takes_soft_and_empty_rows_and_by_name_any(labels, loss):
    assert measure(make_model(3), labels, loss=loss)["loss"] == pytest.approx(float(F.cross_entropy(X, labels)))


ONE_HOT = torch.eye(3)[CLASSES]
SOFT_LABELS = {
    "smoothed on one side": 0.9 * ONE_HOT,
    "smoothed as for two classes": 0.8 * ONE_HOT + 0.1,
    "mixed with empty rows": 0.4 * ONE_HOT + 0.6 * (ONE_HOT * BINARY).flip(0),
    "bfloat16": VALUES.bfloat16().softmax(1),
    "float16": VALUES.half().softmax(1),
    "rounded": VALUES.softmax(1).round(decimals=1),
    "just below zero": ONE_HOT - 1e-4,
    "a teacher's top class": VALUES.softmax(1) * ONE_HOT,
    "small values": VALUES.sigmoid() / 20,
}


@pytest.mark.parametrize("kind", SOFT_LABELS)
def test_the_default_loss_takes_inexact_probabilities(kind):
    labels = SOFT_LABELS[kind]
    assert measure(make_model(3), labels)["loss"] == pytest.approx(float(F.cross_entropy(X, labels.float())))


def test_the_default_accuracy_of_several_labels_is_warned_of_once(caplog):
    warn_once.cache_clear()
    WARNED_ONCE.clear()
    measure(make_model(3), TAGS, loss="binary_crossentropy")
    assert caplog.text.count("metrics='binary_acc'") == 1


def test_an_own_metric_may_have_another_direction_than_its_namesake():
    entry = measure(make_model(3), ONE_HOT, metrics={"f1": F.l1_loss}, early_stopping="val_f1,<,2")
    assert entry["val_f1"] == pytest.approx(float(F.l1_loss(X, ONE_HOT)))


def test_a_metric_of_the_whole_set_has_the_direction_of_its_function():
    def score(output, labels):
        return (output * labels).sum()

    score.higher_is_better = True
    assert WholeSetMetric(score).higher_is_better is True
    assert WholeSetMetric(score, False).higher_is_better is False
