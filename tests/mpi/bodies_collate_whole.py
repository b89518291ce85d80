"""With `collate_whole`, custom loops on three ranks get the batches of one process."""

import signal
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.collations import (
    BATCH,
    COLLATIONS,
    IMAGES,
    LOADERS,
    SEQUENCES,
    VIEWS,
    build_model,
    list_images,
    listed_loss,
    mirror,
    mix_at_random,
    views_loss,
)
from tests.support.loops import Alone, running, train
from tests.support.random_shares import shares_at_random
from tests.support.rank_files import shared_folder
from tests.support.split_cases import Stream, assert_same_weights

test = bodies_test(ranks=(3,), seconds=90, others=())

WHOLE = {"split_batches": True, "collate_whole": True}
CASES = [
    ("dataset", "random"),
    ("dataset", "padding"),
    ("processes", "random"),
    ("batch sampler", "mirror"),
    ("batch sampler", "lists"),
    ("stream", "random"),
    ("stream", "lists"),
]


def train_alone(comm, loader, loss, is_random):
    """Plain torch has other random numbers than nnlo."""
    if not is_random:
        return train(Alone(), build_model(), loader, loss=loss)
    with running(comm.Split(comm.rank), **WHOLE) as run:
        return train(run, build_model(), loader, loss=loss)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("form", "collation"), CASES, ids=list(map(", ".join, CASES)))
def body_a_loop_resumes_at_its_short_batch_on_more_ranks(comm, form, collation):
    collate, loss = COLLATIONS[collation]
    loader = LOADERS[form](collate)
    expected = train_alone(comm, loader, loss, collation == "random")
    early = comm.Split(comm.rank < 2)
    steps = []

    def interrupt(_):
        if run.step == 1:  # the workers learn of the signal within the next step, and finish that
            signal.raise_signal(signal.SIGUSR1)

    with shared_folder(comm) as folder:
        if comm.rank < 2:
            with running(early, checkpoint=folder, **WHOLE) as run:
                train(run, build_model(), loader, loss=loss, each_step=interrupt)
        loops.rest_until_all_come(comm)
        with running(comm, restore=folder, batch_shares=[2, 3, 2], **WHOLE) as run:
            weights = train(run, build_model(), loader, loss=loss, each_step=steps.append)
    assert len(steps) == 5
    assert_same_weights(weights, expected)


def body_shares_may_change_while_processes_read_ahead(comm):
    collate, loss = COLLATIONS["random"]
    loader = DataLoader(SEQUENCES * 4, BATCH, collate_fn=collate, num_workers=comm.rank % 2)
    with shares_at_random(1, chance=0.3), running(comm, batch_shares="auto", **WHOLE) as run:
        weights = train(run, build_model(), loader, loss=loss)
    assert_same_weights(weights, train_alone(comm, loader, loss, is_random=True))


class MixingLoader(DataLoader):
    def __iter__(self):
        return map(mix_at_random, super().__iter__())


def body_a_subclass_of_the_loader_gets_whole_batches(comm):
    loader = MixingLoader(SEQUENCES, BATCH, collate_fn=list)
    loss = COLLATIONS["random"][1]
    with running(comm, **WHOLE) as run:
        weights = train(run, build_model(), loader, loss=loss)
    assert_same_weights(weights, train_alone(comm, loader, loss, is_random=True))


def body_a_validation_has_each_row_of_one_process_once(comm):
    def validate(ranks):
        with running(ranks, **WHOLE) as run:
            model = build_model()
            loaders = [LOADERS["dataset"](mix_at_random) for _ in range(2)]
            *_, loader = run.prepare(model, loops.plain_sgd(model), *loaders)
            with torch.no_grad():
                return sorted(ranks.allreduce([row for batch in loader for row in batch[0].tolist()]))

    rows = validate(comm)
    assert len(rows) == len(SEQUENCES)
    assert rows == validate(comm.Split(comm.rank))


def body_fit_with_loader_processes_on_some_ranks(comm):
    collate, loss = COLLATIONS["random"]
    loader = DataLoader(SEQUENCES, BATCH, collate_fn=collate, num_workers=comm.rank)
    results = []
    for ranks in (comm, comm.Split(comm.rank)):
        model = build_model()
        nnlo.fit(model, loader, step=loss, comm=ranks, epochs=2, verbose=False, **WHOLE)
        results.append(model.state_dict())
    assert_same_weights(*results)


def body_a_loop_without_a_collate_step_is_warned(comm):
    with loops.warnings_of_nnlo() as texts, running(comm, **WHOLE) as run:
        train(run, loops.network(), loops.batches(9))
    assert sum("collate_whole=True has no effect" in text for text in texts) == (comm.rank == 0)


def body_a_thread_that_collates_is_warned_of(comm):
    with loops.warnings_of_nnlo() as texts, running(comm, **WHOLE) as run:
        model = build_model()
        *_, loader = run.prepare(model, loops.plain_sgd(model), LOADERS["dataset"](mirror))
        for _ in run.epochs(1):
            with ThreadPoolExecutor(1) as thread:
                batch = thread.submit(next, iter(loader)).result()
    assert len(batch[0]) == (3, 2, 2)[comm.rank]
    assert sum("give it num_workers=1 or more" in text for text in texts) == (comm.rank == 0)


def body_a_batch_without_rows_is_refused(comm):
    loader = LOADERS["dataset"](lambda sequences: SimpleNamespace(sequences=sequences))
    with running(comm, **WHOLE) as run, pytest.raises(OptionsError, match=r"^`collate_whole` finds no array or list"):
        train(run, build_model(), loader)


def train_unprepared(run, loader, loss, split):
    """The loop of `train`, in which `split` cuts each batch."""
    model = build_model()
    optimizer = loops.momentum_sgd(model)
    model, optimizer, scheduler = run.prepare(model, optimizer, loops.halving(optimizer))
    for _ in run.epochs(2):
        for batch in loader:
            model.zero_grad()
            run.backward(loss(model, split(batch)))
            optimizer.step()
        scheduler.step()
    return model.state_dict()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["list", "stream"])
def body_three_images_of_three_channels_are_refused_with_a_way_that_works(comm, form):
    loader = DataLoader(Stream(IMAGES) if form == "stream" else IMAGES, 3, collate_fn=list_images)
    text = r"batch\[0\] may hold 3 samples.* \(3, 4\).* leave the loader unprepared, and give run.split"
    with running(comm, **WHOLE) as run, pytest.raises(OptionsError, match=text):
        train(run, build_model(), loader, loss=listed_loss)

    def split(batch):
        rows = run.split(torch.arange(len(batch[0])))
        return [[items[row] for row in rows] for items in batch]

    with running(comm, **WHOLE) as run:
        weights = train_unprepared(run, loader, listed_loss, split)
    assert_same_weights(weights, train(Alone(), build_model(), loader, loss=listed_loss))


@pytest.mark.parametrize("form", ["list", "stream"])
def body_a_list_of_default_collate_holds_fields_at_any_batch_size(comm, form):
    loader = DataLoader(Stream(VIEWS) if form == "stream" else VIEWS, 3)
    with running(comm, **WHOLE) as run:
        weights = train(run, build_model(), loader, loss=views_loss)
    assert_same_weights(weights, train(Alone(), build_model(), loader, loss=views_loss))


@pytest.mark.parametrize("kind", ["views", "images"])
def body_split_reads_a_short_batch_as_the_batches_before_it(comm, kind):
    loader = DataLoader(VIEWS, 4) if kind == "views" else DataLoader(IMAGES, 4, collate_fn=list_images)
    loss = views_loss if kind == "views" else listed_loss
    with running(comm, split_batches=True) as run:
        weights = train_unprepared(run, loader, loss, run.split)
    assert_same_weights(weights, train(Alone(), build_model(), loader, loss=loss))
