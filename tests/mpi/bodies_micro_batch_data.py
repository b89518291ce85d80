"""`run.accumulate` gets the same micro-batches on three ranks as on one."""

import gc
import weakref
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader, get_worker_info

from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.loops import Alone, running
from tests.support.micro_data import (
    BATCH,
    FIXED,
    MICRO_BATCH,
    RANDOM_LOADERS,
    SAMPLES,
    Augmented,
    Damaged,
    Graphs,
    X,
    Y,
    build_model,
    build_random_model,
    drop_damaged,
    graph_loss,
    join_graphs,
    mix,
    named_loss,
)
from tests.support.split_cases import assert_same_weights

test = bodies_test(ranks=(3,), seconds=90, others=())


def accumulate(run, model, loader, loss=loops.classify):
    optimizer = loops.momentum_sgd(model)
    model, optimizer, loader, scheduler = run.prepare(model, optimizer, loader, loops.halving(optimizer))
    for _ in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            run.accumulate(partial(loss, model), batch)
            optimizer.step()
        scheduler.step()
    return model.state_dict()


def train_fixed(comm, form, **options):
    with running(comm, **FIXED | options) as run:
        return accumulate(run, build_random_model(), RANDOM_LOADERS[form]())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("form", ["samples", "processes", "batches", "stream"])
def body_fixed_micro_batches_train_as_on_one_rank(comm, form):
    expected = train_fixed(comm.Split(comm.rank), "collate_fn" if form == "processes" else form)
    assert_same_weights(train_fixed(comm, form), expected)


def check_dataset(_):
    assert type(get_worker_info().dataset) is Augmented


class CheckingLoader(DataLoader):
    def __iter__(self):
        assert isinstance(self.dataset, Augmented) and len(self.dataset[0]) == 2
        yield from super().__iter__()


AUGMENTING = {
    "plain": lambda: DataLoader(Augmented(), BATCH),
    "processes": lambda: DataLoader(Augmented(), BATCH, num_workers=2, worker_init_fn=check_dataset),
    "subclass": lambda: CheckingLoader(Augmented(), BATCH),
}


@pytest.mark.parametrize("form", list(AUGMENTING))
def body_a_validation_is_augmented_as_on_one_rank(comm, form):
    def read(comm, form):
        with running(comm, split_batches=True) as run:
            model = build_model()
            *_, loader = run.prepare(model, loops.plain_sgd(model), AUGMENTING["plain"](), AUGMENTING[form]())
            with torch.no_grad():
                return [run.sum(sum(x.square().sum().item() for x, _ in loader)) for _ in range(2)]

    expected = read(comm.Split(comm.rank), "plain")
    assert read(comm, form) == pytest.approx(expected, rel=1e-12) and expected[0] != expected[1]


def body_a_later_batch_may_lack_samples(comm):
    loader = DataLoader(Damaged(), BATCH, collate_fn=drop_damaged)
    with running(comm.Split(comm.rank), micro_batch=2) as run:
        weights = accumulate(run, build_model(), loader, named_loss)
    assert_same_weights(weights, loops.train(Alone(), build_model(), loader, loss=named_loss))


@pytest.mark.parametrize("collates_whole", [False, True])
def body_only_training_collates_micro_batches(comm, collates_whole):
    sizes = []

    def collate(samples):
        sizes.append(len(samples))
        return mix(samples)

    loaders = [DataLoader(Augmented(), SAMPLES, collate_fn=collate) for _ in range(2)]
    with running(comm.Split(comm.rank), micro_batch=20, collate_whole=collates_whole) as run:
        model = build_model()
        *_, loader, val_loader = run.prepare(model, loops.plain_sgd(model), *loaders)
        list(loader)
        with torch.no_grad():
            list(val_loader)
    assert sizes == ([SAMPLES, SAMPLES] if collates_whole else [SAMPLES, 20, 13, SAMPLES])


def body_a_worker_may_never_have_a_micro_batch(comm):
    options = {"micro_batch": 8, "collate_whole": True}
    expected = train_fixed(comm.Split(comm.rank), "collate_fn", **options)
    assert_same_weights(train_fixed(comm, "collate_fn", **options), expected)


def body_split_takes_whole_micro_batches(comm):
    with running(comm, **FIXED) as run:
        model = build_model()
        run.prepare(model, loops.plain_sgd(model))
        with torch.no_grad():
            assert len(run.split(X[:6])) == 2
        for _ in run.steps(1):
            batch = run.split((X[:BATCH], Y[:BATCH]))
            run.accumulate(partial(loops.classify, model), batch)
    assert comm.allgather(len(batch[0])) == [4, 4, 6]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("processes", [0, 1])
def body_graphs_train_as_in_plain_torch(comm, processes):
    loader = DataLoader(Graphs(), BATCH, collate_fn=join_graphs, num_workers=processes)
    with running(comm, split_batches=True, micro_batch=2) as run:
        weights = accumulate(run, build_model(), loader, graph_loss)
    assert_same_weights(weights, loops.train(Alone(), build_model(), loader, loss=graph_loss))


def body_graphs_train_in_whole_batches_with_a_padding_batch(comm):
    loader = DataLoader(Graphs(), 8, collate_fn=join_graphs, drop_last=True)
    with running(comm, mode="allreduce") as run:
        expected = loops.train(run, build_model(), loader, loss=graph_loss)
    with running(comm, mode="allreduce", micro_batch=3) as run:
        assert_same_weights(accumulate(run, build_model(), loader, graph_loss), expected)


def body_micro_batches_are_freed_after_their_step(comm):
    made = []

    def collate(graphs):
        batch = join_graphs(graphs)
        made.append(weakref.ref(batch[0]))
        return batch

    with running(comm.Split(comm.rank), micro_batch=MICRO_BATCH) as run:
        accumulate(run, build_model(), DataLoader(Graphs(), BATCH, collate_fn=collate), graph_loss)
        gc.collect()
        assert not any(nodes() is not None for nodes in made)


def body_a_validation_needs_no_padding_batches(comm):
    with running(comm, **FIXED | {"micro_batch": BATCH}) as run:
        model = build_model()
        *_, loader = run.prepare(model, loops.plain_sgd(model), *(RANDOM_LOADERS["samples"]() for _ in range(2)))
        with torch.no_grad():
            assert comm.allreduce(sum(len(y) for _, y in loader)) == SAMPLES


def body_a_loader_that_is_cut_for_a_validation_cannot_train(comm):
    with running(comm, **FIXED | {"micro_batch": BATCH}) as run:
        model = build_model()
        *_, loader = run.prepare(model, loops.plain_sgd(model), *(RANDOM_LOADERS["samples"]() for _ in range(2)))
        for _ in run.epochs(1):
            batches = iter(loader)
            with pytest.raises(OptionsError, match="train=True"):
                run.accumulate(partial(loops.classify, model), next(batches))
