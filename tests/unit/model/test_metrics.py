"""Metrics: sums over the samples, counted by hand."""

import pytest
import torch
from torch import nn

from nnlo import Algo, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.model.losses import get_loss
from nnlo.model.metrics import METRICS, batch_metrics, get_metrics
from tests.support.jobs import Built, Rows

torch.set_num_threads(1)

LOGITS = torch.tensor([[0.0, 2.0, 1.0], [3.0, -1.0, 0.0], [0.5, 0.25, 0.0], [-1.0, -2.0, -0.5]])
CLASSES = torch.tensor([1, 0, 2, 2])  # right but for the third
ONEHOT = torch.eye(3)[CLASSES]


@pytest.mark.parametrize(
    "labels",
    [CLASSES, CLASSES[:, None], CLASSES.float(), CLASSES.to(torch.uint8), ONEHOT, ONEHOT.long(), ONEHOT.bool()],
)
def test_accuracy_counts_the_right_ones(labels):
    assert METRICS["acc"](LOGITS, labels) == 3


def test_accuracy_takes_the_likeliest_class_of_soft_labels():
    soft = torch.tensor([[0.1, 0.6, 0.3], [0.5, 0.2, 0.3], [0.0, 0.1, 0.9], [0.2, 0.2, 0.6]])
    assert METRICS["acc"](LOGITS, soft) == 3
    METRICS["acc"].labels.check_values(LOGITS, soft)
    with pytest.raises(OptionsError, match="not one-hot"):
        METRICS["acc"].labels.check_values(LOGITS, (soft > 0.25).float())


@pytest.mark.parametrize("shape", [(4,), (4, 1)])
@pytest.mark.parametrize("labels", [[1, 0, 0, 1], [1, -1, -1, 1]])
def test_accuracy_of_a_single_logit(shape, labels):
    output = torch.tensor([0.2, -0.3, 4.0, 0.7]).reshape(shape)
    assert METRICS["acc"](output, torch.tensor(labels)) == 3
    assert METRICS["acc"](output, torch.tensor(labels)[:, None].float()) == 3


def test_threshold_is_that_of_the_loss():
    probabilities, labels = torch.tensor([0.2, 0.8]), torch.tensor([0, 1])
    (by_probability,) = get_metrics(["acc"], get_loss("BCELoss"))
    (by_logit,) = get_metrics(["acc"], get_loss("BCEWithLogitsLoss"))
    assert by_probability(probabilities, labels) == 2
    assert by_logit(probabilities, labels) == 1


@pytest.mark.parametrize("loss", ["mse", "huber", "MSE", "SmoothL1"])
def test_accuracy_with_a_loss_for_numbers_is_that_of_the_nearer_label(loss):
    (acc,) = get_metrics(["binary_acc"], get_loss(loss))
    output = torch.tensor([0.2, 0.4, 0.6, 1.3])
    assert acc(output, torch.tensor([0, 0, 1, 1])) == 4
    assert acc(output - 0.5, torch.tensor([-1, -1, 1, 1])) == 4


def test_labels_of_several_classes_are_refused_in_every_batch():
    onehot = torch.tensor([[1, 0, 0], [0, 1, 0]])
    assert METRICS["acc"](torch.eye(3)[:2], onehot) == 2
    with pytest.raises(
        OptionsError, match=r"not one-hot: .*; choose other --metrics: auc, binary_acc, .* \(metric 'acc'\)$"
    ):
        METRICS["acc"](torch.eye(3)[:2], torch.tensor([[1, 1, 0], [0, 1, 0]]))


def test_accuracy_of_pixels_is_a_share_of_each_sample():
    classes = torch.tensor([[0, 1, 1, 0], [1, 1, 1, 1]])
    logits = torch.eye(2)[torch.tensor([[0, 1, 1, 1], [0, 0, 1, 1]])].permute(0, 2, 1)
    assert METRICS["acc"](logits, classes) == 0.75 + 0.5


def test_binary_accuracy_of_several_labels():
    logits = torch.tensor([[1.0, -1.0], [1.0, 1.0], [-1.0, -1.0]])
    labels = torch.tensor([[1, 0], [1, 0], [1, 1]])
    assert METRICS["binary_acc"](logits, labels) == 1.0 + 0.5 + 0.0


@pytest.mark.parametrize("labels", [torch.tensor([5, 0, 3]), torch.eye(7)[torch.tensor([5, 0, 3])]])
def test_top5(labels):
    logits = torch.tensor([[7.0, 6, 5, 4, 3, 2, 1], [7, 6, 5, 4, 3, 2, 1], [1, 2, 3, 4, 5, 6, 7]])
    assert METRICS["top5"](logits, labels) == 2


def test_top5_of_fewer_classes_has_all_right():
    assert METRICS["top5"](LOGITS, CLASSES) == 4


def test_errors_sum_each_samples_mean():
    output, target = torch.tensor([[1.0, 3.0], [0.0, -4.0]]), torch.tensor([[0, 0], [0, 0]])
    assert METRICS["mae"](output, target) == 2.0 + 2.0
    assert METRICS["mse"](output, target) == 5.0 + 8.0
    assert METRICS["mse"](torch.tensor([[2.0], [3.0]]), torch.tensor([0.0, 0.0])) == 13.0


@pytest.mark.parametrize("name", [metric.name for metric in batch_metrics(METRICS[name] for name in METRICS)])
def test_every_metric_adds_up_over_batches(name):
    """On dyadic numbers: exactly."""
    metric = METRICS[name]
    output, labels = (nn.functional.pad(tensor, (0, 1)) for tensor in (LOGITS, ONEHOT))
    assert metric(output[:1], labels[:1]) + metric(output[1:], labels[1:]) == metric(output, labels)


def test_of_several_outputs_the_first_counts():
    assert METRICS["acc"]([LOGITS, torch.zeros(4)], [CLASSES, torch.ones(4)]) == 3


def test_names_are_known_by_their_aliases_and_kept_once():
    assert METRICS["accuracy"].name == "acc"
    names = [metric.name for metric in get_metrics(["top5", "accuracy", "acc"], get_loss("mse"))]
    assert names == ["top5", "acc"]
    known = "choose one of acc, auc, binary_acc, f1, mae, mse, top5"
    with pytest.raises(OptionsError, match=rf"^--metrics: unknown metric 'speed': {known}$"):
        METRICS["speed"]
    with pytest.raises(OptionsError, match=rf"'Accurracy': {known} \(did you mean accuracy\?\)$"):
        METRICS["Accurracy"]


@pytest.mark.parametrize(("name", "shape"), [("acc", (4, 2)), ("acc", (3,)), ("top5", (4, 2)), ("mae", (4,))])
def test_labels_that_do_not_fit_are_refused(name, shape):
    with pytest.raises(OptionsError, match=r"model output \(4, 3\) does not fit labels"):
        METRICS[name](LOGITS, torch.zeros(shape))


def error(output, labels):
    """The mean absolute error."""
    assert not output.requires_grad
    return (output - labels).abs().mean()


def rowwise(output, labels):
    return (output - labels).abs()


@pytest.mark.parametrize("world", [None, VirtualWorld(3)])
def test_a_function_of_the_users_is_measured_like_any_metric(world):
    """Batches of different sizes, in training and in validation."""
    own = f"{__name__}:error"
    x = torch.arange(42.0).reshape(7, 6).numpy() / 42
    algo = Algo(loss="mse", metrics=["mae", own], lr=0.01)
    data = Rows(x, x[:, 0], 3)
    history = MPIManager(world, data, algo, Built(lambda: Flat(6, 1)), 2, ["all"], ["all"], output=None).train()
    assert history["arguments"]["metrics"] == ["mae", own]
    for epoch in history["epochs"]:
        for prefix in ("", "val_"):
            assert epoch[prefix + own] == pytest.approx(epoch[f"{prefix}mae"], rel=1e-6)


class Flat(nn.Linear):
    def forward(self, x):
        return super().forward(x).squeeze(1)


def test_a_function_gets_all_outputs_and_labels():
    (own,) = get_metrics([f"{__name__}:both"], get_loss("mse"))
    assert own([torch.ones(2), torch.zeros(2)], [torch.zeros(2), torch.ones(2)]) == 2 * 2


def both(output, labels):
    return sum((one - other).abs().mean() for one, other in zip(output, labels, strict=True))


@pytest.mark.parametrize(
    ("metrics", "message"),
    [
        ([3], "metric 1 is 3: give a name, a function of (output, labels), or an object with update, compute, reset"),
        ({"lr": error}, "a metric cannot be called 'lr' in the history"),
        ({"val_error": error}, "a metric cannot be called 'val_error' in the history"),
        ([nn.L1Loss(), nn.L1Loss()], "two metrics are called 'l1_loss': give metrics as a dict"),
        (["math:no_such"], "metric 'math:no_such': 'math' has no callable 'no_such', "),
        (["val_own.py:error"], "metric 'val_own.py:error': val_ is for validation metrics: rename it, or give ./"),
    ],
)
def test_a_function_that_cannot_be_loaded_is_a_one_line_error(metrics, message):
    with pytest.raises(OptionsError) as caught:
        Algo(metrics=metrics)
    assert str(caught.value).startswith(message)


def test_a_function_without_a_mean_is_refused_before_training():
    algo = Algo(loss="mse", metrics=[f"{__name__}:rowwise"])
    x = torch.zeros(4, 6).numpy()
    with pytest.raises(OptionsError, match=r"^metric '\S+:rowwise' with .* gives \(2,\): expected a scalar tensor "):
        MPIManager(None, Rows(x, x[:, 0], 2), algo, Built(lambda: Flat(6, 1)), 1, ["all"], None, output=None).train()


@pytest.mark.parametrize(("kind", "classes"), [(torch.uint8, 256), (torch.uint8, 300), (torch.int8, 128)])
def test_small_types_can_name_every_class(kind, classes):
    """Compared in their own type, 256 would be 0."""
    for name in ("categorical_crossentropy", "NLL"):
        get_loss(name).labels.check_values(torch.zeros(2, classes), torch.tensor([0, 127], dtype=kind))
