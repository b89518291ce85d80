"""In `fit`, each term of a loss counts by its own divisor, and a form that comes late is tried before it is applied."""

import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate
from torch.utils.flop_counter import FlopCounterMode

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.model.global_batch.terms.nonlinear import read_witness
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.shares import list_numbers
from tests.support.loss_terms import (
    ALONE,
    BATCH,
    COUNTED,
    NONLINEAR,
    OVER_ALL_SAMPLES,
    TERMS,
    Heads,
    as_step,
    as_vector,
    choose_loss_tolerance,
    draw_sum,
    look,
    make_loader,
    train_plainly,
)


def fit(step, model=None, ranks=4, loader=None, **options):
    model = model or Heads()
    options = {"optimizer": "sgd", "lr": 0.05, "epochs": 1, "verbose": False, "comm": VirtualWorld(ranks), **options}
    history = nnlo.fit(model, loader or make_loader(), step=step, **options)
    return as_vector(model), history["epochs"][-1], [text for text in history.get("warnings", []) if "whole" in text]


def assert_divided_as_plain(criterion, loss_tolerance=1e-11, **options):
    sizes = []

    def step(model, batch):
        if nnlo.get_worker_info():
            sizes.append(len(batch[0]))
        return criterion(look(model, batch))

    expected, loss = train_plainly(as_step(criterion), options.get("epochs", 1))
    weights, logs, warnings = fit(step, **options)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-11)
    assert logs["loss"] == pytest.approx(loss, abs=loss_tolerance)
    assert not warnings
    assert max(sizes) < BATCH / 2


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", TERMS | ALONE)
def test_a_term_stays_divided_and_is_exact(name):
    assert_divided_as_plain((TERMS | ALONE)[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(24))
def test_random_sums_of_terms(seed):
    criterion, names = draw_sum(seed)
    assert_divided_as_plain(criterion, choose_loss_tolerance(names))


def test_terms_count_without_a_trial():
    assert_divided_as_plain(COUNTED["learned weights"], gather_loss=False)


@pytest.mark.parametrize("name", ["indexing", "clamp", "weighted mean"])
def test_micro_batches_of_a_single_mean_count_by_its_divisor(name):
    assert_divided_as_plain(COUNTED[name], micro_batch=2)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", OVER_ALL_SAMPLES)
@pytest.mark.parametrize("options", [{}, {"micro_batch": 1}, {"micro_batch": 3}])
def test_the_samples_of_a_part_without_rows_count_in_a_mean_over_all_samples(name, options):
    step = as_step(OVER_ALL_SAMPLES[name])
    torch.testing.assert_close(fit(step, **options)[0], train_plainly(step)[0], rtol=0, atol=1e-11)


def test_workers_without_samples_follow():
    step = as_step(COUNTED["stacked heads"])
    weights, _, warnings = fit(step, ranks=9)
    torch.testing.assert_close(weights, train_plainly(step)[0], rtol=0, atol=1e-11)
    assert not warnings


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"n_processes": 3, "mode": "downpour"}], ids=["workers", "team"])
def test_terms_count_with_batch_norm(options):
    def build():
        model = Heads()
        model.body.insert(1, nn.BatchNorm1d(8, dtype=torch.float64))
        return model

    step = as_step(COUNTED["learned weights"])
    loader = make_loader()
    model, plain = build(), build()
    if options:
        loader = DataLoader(loader.dataset, BATCH, drop_last=True)
    fit(step, model, loader=loader, epochs=2, **options)
    train_plainly(step, 2, plain, loader)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-10)


def test_a_gathered_term_and_a_masked_one_stay_divided():
    def criterion(v):
        return F.cross_entropy(*nnlo.gather((v.output, v.labels))) + COUNTED["indexing"](v)

    assert_divided_as_plain(criterion)


def test_a_repeated_step_draws_the_same_numbers(tmp_path):
    """The first step with a gap runs twice, and so does the first one of a resumed run."""

    def step(model, batch):
        noise = torch.rand(()) + np.random.rand() + random.random()
        return COUNTED["indexing"](look(model, (batch[0] + noise, batch[1])))

    options = {"seed": 1, "checkpoint": tmp_path / "run"}
    fit(step, epochs=2, **options)
    assert torch.equal(fit(step, epochs=3, restore=tmp_path / "run", **options)[0], fit(step, epochs=3, seed=1)[0])


def test_further_numbers_are_those_of_one_process():
    def step(model, batch):
        v = look(model, batch)
        gaps, everything = v.errors[v.known].mean(), v.errors.mean()
        return {"loss": gaps + 0.5 * everything, "gaps": gaps, "everything": everything, "size": v.output.abs().mean()}

    def masked_step(model, batch):
        v = look(model, batch)
        return {"loss": v.errors[v.known].mean(), "mae": v.errors[v.known].sqrt().mean()}

    for function, names in ((step, ("loss", "gaps", "everything", "size")), (masked_step, ("loss", "mae"))):
        divided, alone = fit(function)[1], fit(function, ranks=2)[1]
        assert [divided[name] for name in names] == pytest.approx([alone[name] for name in names], abs=1e-11)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", NONLINEAR)
def test_a_nonlinear_form_is_computed_whole(name):
    step = as_step(NONLINEAR[name])
    weights, _, warnings = fit(step)
    torch.testing.assert_close(weights, train_plainly(step)[0], rtol=0, atol=1e-11)
    assert "nnlo.gather" in warnings[0]


def hardest_half(v):
    return v.errors.sum(1).topk(len(v.x) // 2).values.mean()


def test_a_term_with_a_tiny_factor_is_tried_with_the_weight_1():
    assert fit(as_step(lambda v: v.errors.mean() + 1e-9 * hardest_half(v)))[2]


class Counting(Heads):
    """Its step counts its calls, as a warm-up by steps does."""

    def __init__(self):
        super().__init__()
        self.calls = 0


def count_steps(late_term, first=4):
    def step(model, batch):
        v = look(model, batch)
        model.calls += 1
        loss = F.cross_entropy(v.output, v.labels)
        return loss + 0.1 * model.calls * late_term(v) if model.calls > first else loss

    return step


def gathered(v):
    return nnlo.gather(v.output).var(0).mean()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("late_term", "is_whole"),
    [(COUNTED["indexing"], False), (NONLINEAR["rmse"], True), (hardest_half, True), (gathered, True)],
)
@pytest.mark.parametrize("ranks", [4, 9])
def test_a_term_that_is_switched_on_later_is_tried_first(late_term, is_whole, ranks):
    step = count_steps(late_term)
    weights, _, warnings = fit(step, Counting(), ranks, epochs=2)
    torch.testing.assert_close(weights, train_plainly(step, 2, Counting())[0], rtol=0, atol=1e-11)
    assert bool(warnings) == is_whole


def test_a_counter_of_a_late_term_counts_each_step_once():
    def step(model, batch):
        v = look(model, batch)
        model.calls += 1
        if model.calls < 3:
            return v.errors.mean()
        model.late_calls = getattr(model, "late_calls", 0) + 1
        return v.errors.mean() + 0.3 * model.late_calls * F.cross_entropy(v.output, v.classes)

    weights, _, warnings = fit(step, Counting(), epochs=2)
    torch.testing.assert_close(weights, train_plainly(step, 2, Counting())[0], rtol=0, atol=1e-11)
    assert not warnings


def test_a_step_whose_parts_have_different_terms_is_computed_whole():
    def criterion(v):
        return v.errors.mean() + (F.cross_entropy(v.output, v.labels) if v.known.any() else 0)

    step = as_step(criterion)
    weights, _, warnings = fit(step)
    torch.testing.assert_close(weights, train_plainly(step)[0], rtol=0, atol=1e-11)
    assert not warnings


def test_a_late_gap_in_a_column_is_computed_whole():
    def criterion(v):
        mask = torch.stack([v.known, v.known | (v.classes == 0), torch.ones_like(v.known)], 1)
        return ((v.errors * mask).sum(0) / mask.sum(0).clamp(min=1)).mean()

    step = as_step(criterion)
    weights, _, _ = fit(step, gather_loss=False)
    torch.testing.assert_close(weights, train_plainly(step)[0], rtol=0, atol=1e-11)


def test_mixup_in_some_steps():
    def step(model, batch):
        x, classes = batch[0], batch[0][:, :3].argmax(1)
        model.calls += 1
        if model.calls % 5:
            return F.cross_entropy(model(x), classes)
        output = model(0.6 * x + 0.4 * x.flip(0))
        return 0.6 * F.cross_entropy(output, classes) + 0.4 * F.cross_entropy(output, classes.flip(0))

    weights, _, warnings = fit(step, Counting(), epochs=4)
    torch.testing.assert_close(weights, train_plainly(step, 4, Counting())[0], rtol=0, atol=1e-11)
    assert warnings[0].startswith("from now on")


def test_a_step_that_has_changed_its_batch_is_not_repeated_on_it():
    def step(model, batch):
        batch[0].mul_(2)
        return count_steps(COUNTED["indexing"], first=1)(model, batch)

    weights, _, _ = fit(step, Counting())
    torch.testing.assert_close(weights, train_plainly(step, 1, Counting())[0], rtol=0, atol=1e-11)


class Samples(TensorDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def collate(self, samples):
        batch = default_collate(samples)
        return [0.6 * part + 0.4 * part.flip(0) for part in batch] if self.epoch >= 3 else batch


@pytest.mark.sampled(1)
@pytest.mark.parametrize("stop", [None, 2, 4])
def test_the_trial_is_repeated_in_later_epochs_and_after_a_resume(tmp_path, stop):
    x = make_loader().dataset.tensors[0]
    data = Samples(x, x[:, :3].softmax(1))
    loader = DataLoader(data, BATCH, collate_fn=data.collate)
    options = {"loader": loader, "checkpoint": tmp_path / "run"}
    if stop:
        fit(None, epochs=stop, **options)
        data.set_epoch(0)
    weights, _, warnings = fit(None, epochs=5, **options, **({"restore": tmp_path / "run"} if stop else {}))
    plain = Heads()
    for epoch in range(5):
        data.set_epoch(epoch)
        expected, _ = train_plainly(lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]), 1, plain, loader)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-11)
    assert "collate" in warnings[0]


def _escape(model, output):
    torch.vmap(lambda row: setattr(model, "kept", 2 * row) or row)(output)
    return model.kept


def _infer(_, output):
    with torch.inference_mode():
        return output + 1


KEPT = {
    "within vmap": _escape,
    "of inference": _infer,
    "with a graph": lambda _, output: output,
    "nested": lambda _, output: torch.nested.nested_tensor(list(output.detach())),
    "jagged": lambda _, output: torch.nested.nested_tensor(list(output.detach()), layout=torch.jagged),
    "sparse": lambda _, output: output.detach().to_sparse(),
    "expanded": lambda _, output: output.detach()[:1].expand(4, 3),
    "conjugate": lambda _, output: torch.fft.fft(output.detach()).conj(),
    "a distribution": lambda _, output: torch.distributions.Normal(output, 1.0),
}


@pytest.mark.sampled(2)
@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("name", KEPT)
def test_a_later_trial_bears_what_the_training_has_left_in_an_attribute(name):
    def criterion(v):
        v.model.kept = KEPT[name](v.model, v.output)
        return COUNTED["indexing"](v)

    assert_divided_as_plain(criterion, epochs=2)


@pytest.mark.parametrize("name", TERMS | ALONE | NONLINEAR | OVER_ALL_SAMPLES)
def test_a_dispatch_mode_does_not_change_what_is_read(name):
    def read():
        batch = [array[16:23] for array in make_loader().dataset.tensors]
        loss = 0.5 * (TERMS | ALONE | NONLINEAR | OVER_ALL_SAMPLES)[name](look(Heads(), batch))
        form = read_form(loss, 7)
        return [*list_numbers(form), read_witness(form)]

    with FlopCounterMode(display=False):
        within = read()
    assert within == pytest.approx(read(), nan_ok=True)
