"""On real ranks, each term of a loss counts by its own divisor, in `run.backward` and in `fit`."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, running
from tests.support.loss_terms import (
    ALONE,
    BATCH,
    CLASS_WEIGHTS,
    COUNTED,
    IN_DOUBT,
    NONLINEAR,
    OF_ONE_ROW,
    OVER_ALL_SAMPLES,
    TERMS,
    Heads,
    as_step,
    as_vector,
    choose_loss_tolerance,
    draw_sum,
    look,
    make_loader,
    make_sparse_loader,
    mean_with_signed_weights,
    train_plainly,
)

test = bodies_test(ranks=(3,), seconds=120, others=())


def train(run, step, model, loader=None):
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.05), loader or make_loader())
    for _ in run.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(step(model, batch))
            optimizer.step()


def assert_loop_as_plain(comm, criterion, *names, size=BATCH):
    step = as_step(criterion)
    expected, loss = train_plainly(step, loader=make_loader(size=size))
    model = Heads()
    with running(comm, split_batches=True) as run:
        train(run, step, model, make_loader(size=size))
        history = run.finish()
    assert float((as_vector(model) - expected).abs().max()) < 1e-11, names
    tolerance = choose_loss_tolerance(names)
    assert comm.rank or history["epochs"][0]["loss"] == pytest.approx(loss, abs=tolerance), names


def body_each_term_of_a_loop_is_exact(comm):
    for name, criterion in (TERMS | ALONE).items():
        assert_loop_as_plain(comm, criterion, name)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [3, 4, BATCH])
def body_a_mean_over_all_samples_stays_one_with_gaps_and_single_samples(comm, size):
    lists = {name: ALONE[name] for name in ("a term for each sample", "a stack of each sample's mean")}
    for name, criterion in (OVER_ALL_SAMPLES | lists).items():
        assert_loop_as_plain(comm, criterion, name, size=size)


def body_as_many_heads_as_a_part_has_samples_count_by_their_divisors(comm):
    def average_heads(v):
        outputs = [v.output, v.output.flip(1), v.output[:, [1, 2, 0]]]
        return [F.cross_entropy(output, v.classes, CLASS_WEIGHTS) for output in outputs]

    assert_loop_as_plain(comm, lambda v: sum(average_heads(v)) / 3, "sum", size=9)
    assert_loop_as_plain(comm, lambda v: torch.stack(average_heads(v)).mean(), "stack", size=9)


def body_samples_with_as_many_rows_as_a_part_has_samples_stay_samples(comm):
    def average_samples(v, outputs):
        labels = v.x[:, :3].argsort(1).clamp(max=v.classes[:, None])
        pairs = zip(outputs, labels, strict=True)
        return sum(F.cross_entropy(output, own, CLASS_WEIGHTS) for output, own in pairs) / len(v.x)

    def make_tokens(v):
        return v.output[:, None] * v.x[:, :3, None]

    assert_loop_as_plain(comm, lambda v: average_samples(v, make_tokens(v)), "rows", size=9)
    assert_loop_as_plain(comm, lambda v: average_samples(v, make_tokens(v).flatten(0, 1).split(3)), "split", size=9)


@pytest.mark.sweep
def body_random_sums_in_a_loop(comm):
    for seed in range(100, 140):
        criterion, names = draw_sum(seed)
        assert_loop_as_plain(comm, criterion, *names)


def body_random_sums_in_fit(comm):
    for seed in range(200, 206):
        criterion, names = draw_sum(seed)
        model = Heads()
        options = {"optimizer": "sgd", "lr": 0.05, "epochs": 2, "verbose": False}
        history = nnlo.fit(model, make_loader(), step=as_step(criterion), comm=comm, **options)
        assert float((as_vector(model) - train_plainly(as_step(criterion), 2)[0]).abs().max()) < 1e-11, names
        assert comm.rank or not [text for text in history.get("warnings", []) if "whole" in text], names


def body_a_guard_leaves_out_several_terms(comm):
    def criterion(v):
        return COUNTED["indexing"](v) + COUNTED["ignored labels"](v) if v.known.any() else v.output.sum() * 0

    assert_loop_as_plain(comm, criterion, "guard")


def assert_refused(comm, work, advice):
    with running(comm, split_batches=True) as run, pytest.raises(OptionsError, match=advice):
        work(run)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", NONLINEAR)
def body_a_nonlinear_form_is_refused_before_its_first_step(comm, name):
    model = Heads()
    assert_refused(comm, lambda run: train(run, as_step(NONLINEAR[name]), model), "not linear.*nnlo.gather")
    assert torch.equal(as_vector(model), as_vector(Heads()))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", IN_DOUBT)
def body_a_step_in_doubt_is_refused(comm, name):
    for make in (make_loader, make_sparse_loader):
        work = partial(train, step=as_step(IN_DOUBT[name]), model=Heads(), loader=make())
        assert_refused(comm, work, "count of at most 1.*nnlo.gather")


def body_a_masked_mean_with_one_row_is_not_in_doubt(comm):
    for name, criterion in OF_ONE_ROW.items():
        model, step = Heads(), as_step(criterion)
        with running(comm, split_batches=True) as run:
            train(run, step, model, make_sparse_loader())
        assert float((as_vector(model) - train_plainly(step, loader=make_sparse_loader())[0]).abs().max()) < 1e-11, name


def body_weights_whose_sum_is_negative_in_a_part_are_refused(comm):
    assert_refused(comm, lambda run: train(run, as_step(mean_with_signed_weights), Heads()), "less than 0")


def body_a_divisor_of_nan_gives_nan(comm):
    def criterion(v):
        weights = v.weights * torch.nan
        return (v.errors.sum(1) * weights).sum() / weights.sum() if v.known.any() else v.output.sum() * 0

    model = Heads()
    with running(comm, split_batches=True) as run:
        train(run, as_step(criterion), model)
    assert as_vector(model).isnan().any()


def body_a_masked_sum_in_the_place_of_a_mean_is_refused(comm):
    step = as_step(lambda v: v.errors[v.known].mean() if v.known.any() else (v.output * v.mask).sum())
    assert_refused(comm, lambda run: train(run, step, Heads()), "also for no rows")


def body_a_nonlinear_term_is_refused_once_it_has_a_factor(comm):
    factors = iter([0.0, 0.0, 0.1])
    step = as_step(lambda v: v.errors.mean() + next(factors) * v.errors.mean().sqrt())
    assert_refused(comm, lambda run: train(run, step, Heads()), "not linear")
    assert next(factors, None) is None


@pytest.mark.parametrize("name", ["mask", "ignored labels"])
def body_a_divisor_within_a_selective_checkpoint_is_refused(comm, name):
    keep = partial(create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default])
    step = partial(checkpoint, as_step(COUNTED[name]), use_reentrant=False, context_fn=keep)
    assert_refused(comm, lambda run: train(run, step, Heads()), "checkpoint holds a divisor")


def body_a_nonlinear_form_of_gathered_rows_is_right(comm):
    def criterion(v):
        return F.mse_loss(*nnlo.gather((v.output, v.target))).sqrt() + COUNTED["indexing"](v)

    assert_loop_as_plain(comm, criterion, "gathered")


def body_a_guard_leaves_out_terms_behind_batch_norm(comm):
    def build():
        model = Heads()
        model.body.insert(1, torch.nn.BatchNorm1d(8, dtype=torch.float64))
        return model

    step = as_step(lambda v: COUNTED["indexing"](v) + COUNTED["mask"](v) if v.known.any() else v.output.sum() * 0)
    model = build()
    with running(comm, split_batches=True) as run:
        train(run, step, model)
    torch.testing.assert_close(as_vector(model), train_plainly(step, 1, build())[0], rtol=0, atol=1e-10)


def body_a_masked_term_that_a_part_leaves_out_is_refused(comm):
    step = as_step(lambda v: v.errors.mean() + (v.errors[v.known, 0].mean() if v.known.any() else 0))
    assert_refused(comm, lambda run: train(run, step, Heads()), "also for no rows")


def train_zipped(run, second_term):
    model = Heads()
    x = make_loader().dataset.tensors[0]
    loaders = make_loader(), DataLoader(TensorDataset(2 * x[:33]), 11)
    model, optimizer, *loaders = run.prepare(model, torch.optim.SGD(model.parameters(), 0.05), *loaders)
    for _ in run.epochs(2):
        for labelled, (unlabelled,) in zip(*loaders, strict=True):
            optimizer.zero_grad()
            run.backward(COUNTED["class weights"](look(model, labelled)) + second_term(model(unlabelled)))
            optimizer.step()
    return as_vector(model)


def body_one_loss_over_zipped_loaders(comm):
    for term in (lambda output: output.pow(2).mean(), lambda output: output.pow(2).sum() / len(output)):
        with running(comm, split_batches=True) as run:
            weights = train_zipped(run, term)
        torch.testing.assert_close(weights, train_zipped(Alone(), term), rtol=0, atol=1e-11)
    unread = lambda output: output[:, 0] @ output[:, 1] / len(output)  # noqa: E731
    assert_refused(comm, lambda run: train_zipped(run, unread), "batch=")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("habit", ["scaler", "closure", "kept graph"])
def body_several_terms_are_scaled_or_differentiated_again(comm, habit):
    def work(run):
        model = Heads()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        if habit == "closure":
            optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=3, line_search_fn="strong_wolfe")
        scaler = torch.amp.GradScaler("cpu", enabled=habit == "scaler")
        model, optimizer, loader, scaler = run.prepare(model, optimizer, make_loader(), scaler)
        for _ in run.epochs(1):
            for batch in loader:

                def closure(batch=batch):
                    optimizer.zero_grad()
                    loss = COUNTED["stacked heads"](look(model, batch))
                    if habit == "kept graph":
                        run.backward(loss, retain_graph=True)
                    run.backward(scaler.scale(loss))
                    return loss

                if habit == "closure":
                    optimizer.step(closure)
                else:
                    closure()
                    scaler.step(optimizer)
                    scaler.update()
        return as_vector(model)

    with running(comm, split_batches=True) as run:
        weights = work(run)
    torch.testing.assert_close(weights, work(Alone()), rtol=0, atol=1e-9)
