"""A sum counts each validation sample equally, and the further numbers of a divided step are those of one process."""

import io
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset

import nnlo
from nnlo.checkpoint import fingerprint
from nnlo.comm.virtual import VirtualWorld
from tests.support.driving import write_h5
from tests.support.scored import Size
from tests.support.sums import (
    BATCH,
    LOSSES,
    OPTIONS,
    X,
    Y,
    assert_has_scores_of_one_process,
    build,
    make_step,
    score_plainly,
    squares,
)

SAMPLES = TensorDataset(X, Y)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


def write_file():
    write_h5("samples.h5", features=X.numpy(), labels=Y.numpy())
    return "samples.h5"


FORMS = {"arrays": lambda: (X, Y), "loader": lambda: DataLoader(SAMPLES, BATCH), "stream": Stream, "file": write_file}
LAYOUTS = {
    "three workers": (4, {}),
    "one process": (0, {}),
    "micro-batches": (0, {"micro_batch": 5}),
    "workers with micro-batches": (3, {"micro_batch": 4}),
    "shared validation": (3, {"share_validation": True}),
    "a team": (3, {"n_processes": 2, "split_batches": False}),
}


@pytest.mark.sampled(5)
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_numbers_of_a_step_are_those_of_one_process(layout, loss):
    ranks, options = LAYOUTS[layout]
    assert_has_scores_of_one_process(VirtualWorld(ranks) if ranks else None, LOSSES[loss], **options)


@pytest.mark.parametrize("gives_samples", [False, True])
def test_a_count_adds_up_where_the_parts_count_by_their_labels(gives_samples):
    labels = torch.where(torch.arange(len(X)) % 3 == 0, -100, X.argmax(1))

    def step(model, batch):
        count = (batch[1] >= 0).sum()
        returned = {"loss": F.cross_entropy(model(batch[0]), batch[1]), "count": count}
        return returned | {"samples": count} if gives_samples else returned

    def run(comm):
        torch.manual_seed(0)
        return nnlo.fit(nn.Linear(4, 4), (X, labels), step=step, comm=comm, **OPTIONS)["epochs"][0]["count"]

    assert run(VirtualWorld(4)) == pytest.approx(run(None))


def test_a_resumed_run_adds_the_numbers_too():
    def run(epochs, **options):
        options = OPTIONS | options | {"epochs": epochs, "step": make_step(squares), "comm": VirtualWorld(3)}
        return nnlo.fit(build(), (X, Y), **options)["epochs"][-1]["total"]

    run(1, checkpoint="saved")
    assert run(2, checkpoint="saved", restore="auto") == pytest.approx(run(2))


def autoencode(model, batch):
    output = model(batch[0])
    return squares(output + 1e-7 * torch.randn_like(output), batch[1])


SUMS = {
    "torch's": {"loss": nn.MSELoss(reduction="sum")},
    "a function": {"loss": squares},
    "a noisy step": {"step": autoencode},
    "a mean times the size": {"step": lambda model, batch: F.mse_loss(model(batch[0]), batch[1]) * len(batch[1])},
}


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"micro_batch": 5}], ids=["whole", "micro-batches"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", SUMS)
def test_a_validation_and_an_evaluation_give_the_sum_of_a_full_batch(kind, form, options):
    model = build()
    data = FORMS[form]()
    history = nnlo.fit(model, (X, Y), data, **SUMS[kind], **OPTIONS, **options)
    expected = pytest.approx(score_plainly(model)["loss"], rel=1e-4)
    assert history["epochs"][0]["val_loss"] == expected
    assert nnlo.evaluate(model, data, batch=BATCH, **SUMS[kind], **options)["loss"] == expected


@pytest.mark.parametrize("loss", LOSSES)
def test_an_evaluation_tells_the_sums_among_the_numbers_from_the_means(loss):
    scores = nnlo.evaluate(build(), (X, Y), step=make_step(LOSSES[loss]), batch=BATCH)
    assert scores == pytest.approx(score_plainly(build(), LOSSES[loss]), rel=1e-4)


def test_a_sum_with_a_penalty_does_not_depend_on_the_order():
    def step(model, batch):
        return squares(model(batch[0]), batch[1]) + 50 * model.weight.square().sum()

    first, second = (nnlo.evaluate(build(), data, step=step, batch=BATCH) for data in ((X, Y), (X.flip(0), Y.flip(0))))
    assert first == pytest.approx(second)


@pytest.mark.parametrize("divides", [False, True])
def test_a_batch_that_holds_its_own_size_is_collated_again(divides):
    def collate(samples):
        return *map(torch.stack, zip(*samples, strict=True)), len(samples)

    def step(model, batch):
        return squares(model(batch[0]), batch[1]) / (batch[2] if divides else 1)

    loss = nnlo.evaluate(build(), DataLoader(SAMPLES, BATCH, collate_fn=collate), step=step)["loss"]
    assert loss == pytest.approx(score_plainly(build())["loss"] / (BATCH if divides else 1))


class SumOverFeatures(nn.Module):
    reduction = "sum"

    def forward(self, output, labels):
        return (output - labels).square().sum(1).mean()


NO_SUMS = {
    "a sum over the size": lambda output, labels: squares(output, labels) / len(labels),
    "a sum over features": SumOverFeatures(),
    "a root of a sum": lambda output, labels: squares(output, labels).sqrt(),
    "contrastive": lambda output, labels: F.cross_entropy(1e-6 * output @ labels.T, torch.arange(len(labels))),
    "pairs": lambda output, labels: (output - labels.T).abs().sum(),
}


@pytest.mark.parametrize("kind", NO_SUMS)
def test_any_other_loss_counts_by_the_size_of_its_batch(kind):
    model, loss = build(), NO_SUMS[kind]
    expected = sum(loss(model(x), y).item() * len(y) for x, y in DataLoader(SAMPLES, BATCH)) / len(X)
    assert nnlo.evaluate(model, (X, Y), loss=loss, batch=BATCH)["loss"] == pytest.approx(expected)


def test_a_step_without_a_sum_gets_only_the_batches_of_an_evaluation():
    file = io.StringIO()

    def step(model, batch):
        print(len(batch[0]), file=file)
        output = model(batch[0])
        return {"loss": F.mse_loss(output, batch[1]), "share": (output < 0.1).sum() / len(output)}

    nnlo.evaluate(build(), (X, Y), step=step, batch=BATCH)
    assert file.getvalue().split() == ["12", "12", "12", "9"]


def test_a_step_that_sums_collects_each_sample_once():
    seen = []

    def step(model, batch):
        seen.append(batch[0])
        return squares(model(batch[0]), batch[1])

    nnlo.evaluate(build(), (X, Y), step=step, batch=BATCH)
    assert torch.equal(torch.cat(seen), X)


@pytest.mark.parametrize("is_marked", [True, False])
def test_a_resumed_run_scores_as_the_saved_run_has(is_marked, monkeypatch):
    model = build()
    options = OPTIONS | {"loss": squares, "checkpoint": "saved", "restore": "auto"}
    with monkeypatch.context() as patch:
        if not is_marked:
            patch.setattr(fingerprint, "COUNTS_SUMS", "unknown")
        nnlo.fit(model, (X, Y), (X, Y), **options)
    for epochs in (2, 3):
        history = nnlo.fit(model, (X, Y), (X, Y), **options | {"epochs": epochs})
    as_mean = sum(squares(model(x), y).item() * len(y) for x, y in DataLoader(SAMPLES, BATCH)) / len(X)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(score_plainly(model)["loss"] if is_marked else as_mean)


VALIDATIONS = {
    **{name: lambda make=make: {"val_data": make()} for name, make in FORMS.items()},
    "a sampler": lambda: {"val_data": DataLoader(SAMPLES, 3, sampler=SubsetRandomSampler(range(30)))},
    "a split": lambda: {"train_split": 0.5},
    "folds": lambda: {"n_fold": 2},
}


def search_sizes(space, build=build, **options):
    """The largest validation batch of each trial."""
    options |= {"loss": squares, "lr": 0.002, "epochs": 1, "verbose": False, "hyper_opt": "grid"}
    result = nnlo.search(build, space, (X, Y), metrics={"size": Size()}, figure_of_merit="val_size,max", **options)
    return {trial["value"] for trial in result.trials}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", VALIDATIONS)
def test_the_trials_of_a_search_validate_in_the_largest_batches(kind):
    assert search_sizes({"batch": [4, 16, 8]}, **VALIDATIONS[kind]()) == {16}


def test_a_batch_size_that_the_model_takes_too_is_searched_alike():
    assert search_sizes({"batch_size": [4, 16]}, lambda batch_size: build(), val_data=(X, Y)) == {16}


def test_a_trial_on_all_samples_validates_like_the_others():
    assert search_sizes({"batch": [4, "all"]}, val_data=(X, Y)) == {4}


def test_val_batch_wins_over_the_searched_sizes():
    assert search_sizes({"batch": [4, 16]}, val_data=(X, Y), val_batch=5) == {5}


def test_a_searched_size_above_the_validation_set_leaves_it_a_batch():
    loader = DataLoader(TensorDataset(X[:10], Y[:10]), 2, drop_last=True)
    assert search_sizes({"batch": [4, 16]}, val_data=loader) == {10}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mark", "sizes"), [('"validates_alike": true, ', {16}), ("", {4, 16})])
def test_a_resumed_search_validates_as_its_stored_trials_have(mark, sizes):
    search = partial(search_sizes, {"batch": [4, 16]}, val_data=(X, Y), checkpoint="stored", opt_restore=True)
    search()
    journal = Path("stored/trials.jsonl")
    header, first, *_ = journal.read_text().splitlines(keepends=True)
    journal.write_text(header.replace('"validates_alike": true, ', mark) + first)
    assert search() == sizes
