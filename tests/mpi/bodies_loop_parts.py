"""A custom loop never takes a worker's part for the whole. Each refusal stands beside the nearest right programs."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.loops import (
    Alone,
    assert_close,
    batches,
    classify,
    network,
    plain_sgd,
    running,
    take_step,
    train,
    warnings_of_nnlo,
)
from tests.support.loss_terms import CLASS_WEIGHTS, COUNTED, Heads, as_step, make_loader
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, others=())


def assert_refused(comm, work, advice, **options):
    with running(comm, **{"mode": "split", **options}) as run, pytest.raises(OptionsError, match=advice):
        work(run)


def assert_as_plain(comm, work, **options):
    with running(comm, mode="split", **options) as run:
        state = work(run)
    assert_close(state, work(Alone()))


# Scores of a shard.


@torch.no_grad()
def count_correct(model, loader, each=lambda output, labels: (output, labels)):
    model.eval()
    pairs = (each(model(x), y) for x, y, _ in loader)
    correct = sum(int((output.argmax(1) == labels).sum()) for output, labels in pairs)
    model.train()
    return correct


def validate(run, score, epochs=2, gathers=False):
    model = network()
    model, optimizer, loader, val_loader = run.prepare(model, plain_sgd(model), batches(9), batches(6, 20))
    for _ in run.epochs(epochs):
        for batch in loader:
            if gathers:
                optimizer.zero_grad()
                run.backward(F.cross_entropy(*nnlo.gather((model(batch[0]), batch[1]))))
                run.log(size=len(batch[0]))
                optimizer.step()
            else:
                take_step(run, model, optimizer, batch)
        score(run, model, val_loader)


def log_each_batch(run, model, loader):
    count_correct(model, loader, lambda *pair: run.log(val_size=len(pair[0])) or pair)


def update_statistics(run, model, loader):
    with torch.no_grad():
        for x, _, _ in loader:
            model(x)


UNCOMBINED = {
    "alone": lambda run, model, loader: count_correct(model, loader),
    "logged": lambda run, model, loader: run.log(val_acc=count_correct(model, loader) / len(loader.dataset)),
    "beside another": lambda run, model, loader: [count_correct(model, loader), count_correct(model, loader, gather)],
}
COMBINED = {
    "sum": lambda run, model, loader: run.sum(count_correct(model, loader)) / len(loader.dataset),
    "two at once": lambda run, model, loader: run.sum(torch.tensor([count_correct(model, loader) for _ in range(2)])),
    "gather": lambda run, model, loader: count_correct(model, loader, gather) / len(loader.dataset),
    "gather afterwards": lambda run, model, loader: run.gather(torch.tensor(count_correct(model, loader))),
    "barrier": lambda run, model, loader: [count_correct(model, loader), run.barrier()],
    "broadcast": lambda run, model, loader: run.broadcast(count_correct(model, loader)),
    "log": lambda run, model, loader: [run.log(val_acc=count_correct(model, loader)), len(loader.dataset)],
    "log of each batch": log_each_batch,
    "train mode": update_statistics,
    "evaluate": lambda run, model, loader: nnlo.predict(model, loader.dataset.tensors[0], verbose=False),
    "a first batch": lambda run, model, loader: count_correct(model, [next(iter(loader))]),
}


def gather(*pair):
    return nnlo.gather(pair)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", UNCOMBINED)
@pytest.mark.parametrize("mode", ["split", "allreduce"])
def body_an_uncombined_score_is_refused_when_the_loop_trains_on(comm, name, mode):
    for gathers in (False, True):
        work = partial(validate, score=UNCOMBINED[name], gathers=gathers)
        assert_refused(comm, work, r"only its shard.*run\.barrier", mode=mode)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", COMBINED)
def body_a_combined_score_is_neither_refused_nor_warned_of(comm, name):
    with warnings_of_nnlo() as texts, running(comm, mode="split") as run:
        validate(run, COMBINED[name])
    assert not texts


@pytest.mark.parametrize(("mode", "epochs"), [("split", 1), ("local", 2)])
def body_it_is_warned_of_after_the_last_step_and_in_other_modes(comm, mode, epochs):
    with warnings_of_nnlo() as texts, running(comm, mode=mode) as run:
        validate(run, UNCOMBINED["alone"], epochs)
    assert comm.rank or [text for text in texts if "only its shard" in text]


def body_a_worker_without_a_batch_has_nothing_to_log(comm):
    with running(comm, mode="split") as run:
        few = run.prepare(DataLoader(batches(9).dataset, batch_sampler=[[0, 1], [2, 3]]), train=False)
        validate(run, lambda run, model, _: log_each_batch(run, model, few))
        history = run.finish()
    assert len(history["epochs"]) == 2


def body_the_collectives_of_torch_combine(comm):
    def score(run, model, loader):
        dist.all_reduce(torch.tensor(count_correct(model, loader)))

    try:
        with warnings_of_nnlo() as texts, running(comm, mode="split", process_group=True) as run:
            validate(run, score)
        assert not texts
        assert_refused(comm, partial(validate, score=UNCOMBINED["alone"]), "only its shard", process_group=True)
    finally:
        nnlo.loop.distributed.process_group.end_process_group()


# Statistics of a part.


def train_heads(run, criterion, loader=None):
    return train(run, Heads(), loader or make_loader(), plain_sgd, as_step(criterion))


def scale_mask(v):
    mask = (v.x[:, 2:] > -0.5).double()
    return (v.errors * (mask / mask.mean())).nan_to_num().mean()


def scale_mask_and_assign(v):
    mask = (v.x[:, 2:] > -0.5).double()
    losses = v.errors * (mask / mask.mean())
    losses[losses.isnan()] = 0
    return losses.mean()


def balance(v):
    labels = (v.x[:, 0] > 0).double()
    return F.binary_cross_entropy_with_logits(v.output[:, 0], labels, pos_weight=len(labels) / (1 + labels.sum()))


def scale_each_sample(v):
    weights = v.x[:, 2:].abs()
    return weights / weights.mean(1, keepdim=True)


OF_A_PART = {
    "a mean of 1": (lambda v: (v.errors.mean(1) * (v.weights / v.weights.mean())).mean(), "mean or the sum 1"),
    "a sum of 1": (lambda v: (v.errors.mean(1) * (v.weights / v.weights.sum())).sum(), "mean or the sum 1"),
    "a mask": (scale_mask, "mean or the sum 1"),
    "a mask before an assignment": (scale_mask_and_assign, "mean or the sum 1"),
    "pos_weight": (balance, "differ between the workers"),
    "class weights": (
        lambda v: F.cross_entropy(v.output, v.classes, 1 / (1 + v.classes.bincount(minlength=3).double())),
        "differ between the workers",
    ),
    "the configured size": (lambda v: v.errors.sum() / 16, "size of the whole batch"),
    "that beside a mean": (lambda v: v.errors.mean() + 0.1 * v.output.exp().sum() / 16, "size of the whole batch"),
}
OF_THE_WHOLE = {
    "each sample's mask": lambda v: (v.errors * scale_each_sample(v)).mean(),
    "flattened": lambda v: (v.errors.flatten() * scale_each_sample(v).flatten()).mean(),
    "latitudes": lambda v: (v.errors * (CLASS_WEIGHTS / CLASS_WEIGHTS.mean())).mean(),
    "fixed class weights": COUNTED["class weights"],
    "a weight for each element": lambda v: F.binary_cross_entropy_with_logits(
        v.output, v.target.sigmoid(), v.target.abs(), pos_weight=v.target.exp()
    ),
    "gathered": lambda v: balance(type(v)(output=nnlo.gather(v.output), x=nnlo.gather(v.x))),
    "a penalty over the size": lambda v: v.errors.mean() + v.model.body[0].weight.pow(2).sum() / 16,
    "a width first": lambda v: v.errors.sum() / 32 / len(v.x),
    "a multiple of the samples": lambda v: v.errors.sum() / (16 * len(v.x)),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", OF_A_PART)
def body_numbers_of_a_part_do_not_weight_a_loss(comm, name):
    criterion, advice = OF_A_PART[name]
    assert_refused(comm, partial(train_heads, criterion=criterion), advice)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", OF_THE_WHOLE)
def body_other_weights_are_exact(comm, name):
    assert_as_plain(comm, partial(train_heads, criterion=OF_THE_WHOLE[name]))


def body_a_global_divisor_times_the_workers_is_exact(comm):
    def work(run):
        def criterion(v):
            return v.errors.sum() / 16 * run.num_workers

        return train_heads(run, criterion, DataLoader(make_loader().dataset, 16, drop_last=True))

    assert_as_plain(comm, work)


def accumulate(run, criterion):
    model = Heads()
    model, optimizer, loader = run.prepare(model, plain_sgd(model), make_loader())
    for _ in run.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            step = partial(as_step(criterion), model)
            step(batch).backward() if isinstance(run, Alone) else run.accumulate(step, batch)
            optimizer.step()
    return model.state_dict()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("size", [2, 8])
@pytest.mark.parametrize("name", ["indexing", "ignored labels", "hidden mask"])
def body_a_second_divisor_is_refused_under_accumulate(comm, name, size):
    work = partial(accumulate, criterion=lambda v: v.errors.mean() + COUNTED[name](v))
    assert_refused(comm, work, "divisor of its own.*nnlo.gather", micro_batch=size)


def body_terms_with_one_divisor_are_exact_under_accumulate(comm):
    def penalty(v):
        return v.model.body[0].weight.pow(2).mean()

    for criterion in (
        lambda v: v.errors.mean() + F.cross_entropy(v.output, v.classes) + penalty(v),
        lambda v: COUNTED["ignored labels"](v) + COUNTED["clamp"](v),
    ):
        assert_as_plain(comm, partial(accumulate, criterion=criterion), micro_batch=2)


class OwnNorm(nn.BatchNorm1d):
    def forward(self, x):
        rows = self.choose_rows(x)
        return (x - rows.mean(0)) / (rows.var(0) + 1).sqrt() * self.weight

    def choose_rows(self, x):
        return x


class GatheringNorm(OwnNorm):
    def choose_rows(self, x):
        return nnlo.gather(x)


class FrozenNorm(nn.BatchNorm1d):
    def forward(self, x):
        return (x - x.mean(1, keepdim=True) - self.running_mean) * self.weight


def body_a_batch_norm_with_its_own_statistics_is_refused(comm):
    def work(run, layer=OwnNorm):
        return train(run, network(layer(8)), batches(9))

    assert_refused(comm, work, "OwnNorm does not call F.batch_norm.*sync_batchnorm=False")
    with warnings_of_nnlo() as texts:
        with running(comm, mode="split", sync_batchnorm=False) as run:
            work(run)
        for layer in (GatheringNorm, FrozenNorm):
            assert_as_plain(comm, partial(work, layer=layer))
    assert not texts


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("rows", "width"), [(30, 1), (30, 4), (20_000, 16)])
def body_sparse_adam_moves_the_rows_whose_gradient_is_zero(comm, rows, width):
    pairs = torch.randint(30, (44, 2), generator=torch.Generator().manual_seed(0))

    def work(run):
        torch.manual_seed(0)
        model = nn.Embedding(rows, width, sparse=True, dtype=torch.float64)

        def loss(model, batch):
            return model(batch[0]).prod(1).sum(1).relu().mean()

        optimizer = lambda model: torch.optim.SparseAdam(model.parameters(), 0.05)  # noqa: E731
        return train(run, model, DataLoader(TensorDataset(pairs), 7), optimizer, loss)

    assert_as_plain(comm, work)


def body_a_loader_of_whole_batches_gets_a_warning(comm):
    with warnings_of_nnlo() as texts, running(comm, mode="split") as run:
        train(run, network(), batches(1, 4), loss=classify, epochs=1)
    assert comm.rank or [text for text in texts if "run.split()" in text]


def body_save_writes_any_object(comm):
    with shared_folder(comm) as folder, running(comm, mode="split") as run:
        model = network()
        state = train(run, model, batches(9))
        run.save({"model": model.state_dict(), "worker": run.worker, "scores": [0.5]}, folder / "last.pt")
        saved = torch.load(folder / "last.pt")
        assert_close(saved.pop("model"), state)
        assert saved == {"worker": 0, "scores": [0.5]}
        run.save(model.state_dict(), folder / "last.safetensors")
        other = network()
        run.load(other, folder / "last.safetensors")
        assert_close(other.state_dict(), state)
        with pytest.raises(nnlo.errors.NnloError, match=r"give a \.pt file"):
            run.save({"epoch": 1}, folder / "other.safetensors")
        assert sorted(path.name for path in folder.iterdir()) == ["last.pt", "last.safetensors"]
