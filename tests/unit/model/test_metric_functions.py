"""A function in `metrics=` gives what it gives for the whole set, and a mean goes by batches."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.model.scores import function_score
from nnlo.model.scores.function_score import FunctionScore

X = torch.randn(203, 1, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
#: The class 1 is rare, and the first batches lack it.
Y = ((X > 0.8) & (torch.arange(203)[:, None] > 150)).double()


def dice(output, labels):
    return 2 * ((output > 0) * labels).sum() / ((output > 0).sum() + labels.sum() + 1e-9)


def balanced_accuracy(output, labels):
    """Is the accuracy, a mean, as long as there is one class."""
    return torch.stack([((output > 0) == labels)[labels == k].double().mean() for k in labels.unique()]).mean()


def auc(output, labels):
    """Raises an error for one class."""
    pairs = output[labels == 1][:, None] > output[labels == 0]
    return int(pairs.sum()) / pairs.numel()


FUNCTIONS = {
    "dice": dice,
    "balanced": balanced_accuracy,
    "rmse": lambda output, labels: F.mse_loss(output, labels).sqrt(),
    "r2": lambda output, labels: 1 - F.mse_loss(output, labels) / labels.var(correction=0),
    "largest": lambda output, labels: (output - labels).abs().max(),
    "median": lambda output, labels: output.quantile(0.5),
    "count": lambda output, labels: int(labels.sum()),
    "l1": F.l1_loss,
}


def score(function, batches):
    accumulator = FunctionScore("own", function, torch.device("cpu"), -100, counts_tokens=False)
    for batch in batches:
        accumulator.update(*batch)
    return float(accumulator.compute())


def in_batches(size=16):
    return zip(X.split(size), Y.split(size), strict=True)


@pytest.mark.parametrize("batch", [16, 1, 2, 500])
def test_evaluate_gives_the_value_of_the_whole_set(batch):
    model = nn.Linear(1, 1).double()
    functions = FUNCTIONS | {"area": auc}
    scores = nnlo.evaluate(model, (X, Y), loss="mse", metrics=functions, batch=batch)
    for name, function in functions.items():
        assert scores[name] == pytest.approx(float(function(model(X).detach(), Y)), rel=1e-9), name


def test_a_validation_gives_the_value_of_the_whole_set():
    model = nn.Linear(1, 1).double()
    history = nnlo.fit(model, (X, Y), (X, Y), loss="mse", metrics=FUNCTIONS, batch=16, epochs=2, comm=VirtualWorld(4))
    for name, function in FUNCTIONS.items():
        assert history["epochs"][-1][f"val_{name}"] == pytest.approx(float(function(model(X).detach(), Y))), name


def test_a_mean_goes_by_batches_and_needs_no_room(monkeypatch):
    sizes = []

    def error(output, labels):
        sizes.append(len(labels))
        return F.l1_loss(output, labels)

    assert score(error, in_batches()) == pytest.approx(float(F.l1_loss(X, Y)))
    monkeypatch.setattr(function_score, "_TRIAL_BYTES", 0)
    monkeypatch.setattr(function_score, "_MOST_BYTES", 0)
    assert score(error, in_batches()) == pytest.approx(float(F.l1_loss(X, Y)))
    assert max(sizes) == 16


def test_outputs_are_kept_while_the_function_has_one_value(monkeypatch):
    monkeypatch.setattr(function_score, "_TRIAL_BYTES", 0)
    assert score(dice, in_batches()) == pytest.approx(float(dice(X, Y)))


@pytest.mark.parametrize(("limit", "name"), [("_MOST_BYTES", "rmse"), ("_TRIAL_BYTES", "balanced")])
def test_outputs_that_cannot_be_kept_are_refused(monkeypatch, limit, name):
    monkeypatch.setattr(function_score, limit, 1000)
    with pytest.raises(OptionsError, match=r"'own' is no mean.*update\(output, labels\).*WholeSetMetric\(function\)"):
        score(FUNCTIONS[name], in_batches())


def test_a_function_gets_all_outputs_in_their_form():
    def largest(output, labels):
        assert len(output["names"]) == len(labels)
        return (output["time_first"][0] - labels).max() + output["penalty"]

    batches = [({"time_first": x[None], "penalty": x.mean(), "names": ["a"] * len(x)}, y) for x, y in in_batches()]
    assert score(largest, batches) == pytest.approx(float((X - Y).max() + X.mean()))


def test_batches_of_unequal_length_are_padded_only_if_that_changes_nothing():
    batches = [(X[:40].view(4, 10), Y[-40:].view(4, 10)), (X[-60:].view(3, 20), Y[-60:].view(3, 20))]
    flat = [torch.cat([tensor.flatten() for tensor in part]) for part in zip(*batches, strict=True)]
    assert score(dice, batches) == pytest.approx(float(dice(*flat)))
    assert score(F.l1_loss, batches) == pytest.approx(float(sum(F.l1_loss(x, y) * len(y) for x, y in batches) / 7))
    with pytest.raises(OptionsError, match="would count the padding"):
        score(FUNCTIONS["rmse"], batches)


@pytest.mark.parametrize("padding", [-1, torch.nan])
def test_labels_may_be_padded_with_what_the_function_skips(padding):
    def rmse(output, labels):
        is_real = ~(labels.isnan() if padding != -1 else labels == -1)
        return F.mse_loss(output[is_real], labels[is_real]).sqrt()

    batches = [(X[:40].view(4, 10), Y[:40].view(4, 10)), (X[40:100].view(3, 20), Y[40:100].view(3, 20))]
    assert score(rmse, batches) == pytest.approx(float(rmse(X[:100], Y[:100])))


def test_single_samples_that_cannot_be_joined_are_averaged():
    def psnr(output, labels):
        return -10 * F.mse_loss(output, labels).log10()

    images = [(x[None], y[None]) for x, y in zip(X.split([50, 70, 83]), Y.split([50, 70, 83]), strict=True)]
    assert score(psnr, images) == pytest.approx(float(sum(psnr(*image) for image in images) / 3))


def test_an_object_among_the_outputs_is_refused_at_once_if_the_function_reads_it():
    batches = [((x, torch.distributions.Normal(x, 1)), y) for x, y in in_batches(1)]
    assert score(lambda output, labels: F.l1_loss(output[0], labels), batches) == pytest.approx(float(F.l1_loss(X, Y)))
    with pytest.raises(OptionsError, match="not tensors with an axis of samples"):
        score(lambda output, labels: (output[1].mean - labels).abs().mean(), batches[:1])


def test_a_mean_over_tokens_needs_no_room(monkeypatch):
    def error(output, labels):
        return (output - labels)[labels != -100].abs().mean()

    monkeypatch.setattr(function_score, "_TRIAL_BYTES", 0)
    output = X[:200].view(40, 5)
    labels = Y[:200].view(40, 5).masked_fill(output > 0.5, -100)
    batches = zip(output.split(8), labels.split(8), strict=True)
    assert score(error, batches) == pytest.approx(float(error(output, labels)))


@pytest.mark.parametrize("size", [1, 3, 8])
def test_totals_that_agree_by_chance_make_no_mean(size):
    generator = torch.Generator().manual_seed(0)
    for _ in range(20):
        output = torch.randn(48, 1, generator=generator)
        labels = (torch.rand(48, 1, generator=generator) < 0.04).float()
        for function in (dice, balanced_accuracy):
            batches = zip(output.split(size), labels.split(size), strict=True)
            assert score(function, batches) == pytest.approx(float(function(output, labels)))


@pytest.mark.parametrize("most", [1000, 1 << 30])
def test_the_error_of_a_function_is_reported(monkeypatch, most):
    monkeypatch.setattr(function_score, "_MOST_BYTES", most)
    with pytest.raises(OptionsError, match=r"'own' fails on .*no attribute 'typo'"):
        score(lambda output, labels: output.typo, in_batches())


def test_outputs_that_cannot_be_joined_are_refused_before_the_training():
    class Gaussian(nn.Linear):
        def forward(self, x):
            return torch.distributions.Normal(super().forward(x), 1)

    model = Gaussian(1, 1).double()
    before = model.weight.item()
    metrics = {"error": lambda output, labels: (output.mean - labels).abs().mean()}
    with pytest.raises(OptionsError, match="not tensors with an axis of samples"):
        nnlo.fit(model, (X, Y), (X, Y), loss=lambda output, y: -output.log_prob(y).mean(), metrics=metrics)
    assert model.weight.item() == before
