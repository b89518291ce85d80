"""Whose random numbers a loop with split batches draws, on three ranks."""

import itertools
import random
import signal

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import nnlo
from nnlo.runtime.rng import RngState
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.loops import batches, running, warnings_of_nnlo
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=60, others=())

EPOCHS = 3
#: A batch of 8 has unequal parts, and the last batch of 3 leaves two workers a padding batch.
SAMPLES = 27


def seed(number=5):
    torch.manual_seed(number)
    np.random.seed(number)
    random.seed(number)


def draw():
    return torch.rand(()).item(), np.random.normal(), random.random()


def draw_same():
    with nnlo.same_random():
        return draw()


def one_ahead(loader):
    iterator = iter(loader)
    held = next(iterator, None)
    while held is not None:
        batch, held = held, next(iterator, None)
        yield batch


def by_split(run, _):
    return (run.split(loops.dataset(SAMPLES)[start : start + 8]) for start in range(0, SAMPLES, 8))


WAYS = {
    "pass": lambda run, loader: loader,
    "break": lambda run, loader: itertools.islice(loader, 3),
    "prefetcher": lambda run, loader: one_ahead(loader),
    "split": by_split,
}


def script(run, way="pass", epochs=None, stop_at=None, previews=False):
    """Returns what the script has drawn, by the place: outside its batches, for itself, and in `same_random`."""
    model = loops.network(nn.Dropout())
    model, optimizer = run.prepare(model, loops.plain_sgd(model))
    loader = None if way == "split" else run.prepare(batches(8, SAMPLES), ahead=int(way == "prefetcher"))
    val_loader = run.prepare(batches(8, 11), train=False)
    seed()
    if previews:
        kept = iter(val_loader)
        next(kept)
    outside, own, same = {}, {}, {}
    for epoch in run.epochs(EPOCHS) if epochs is None else epochs:
        outside[epoch, "before"] = draw()
        same[epoch, "before"] = draw_same()
        for batch in WAYS[way](run, loader):
            place = epoch, run.batch_index
            own[place] = draw()
            same[place] = draw_same() + draw_same()
            loops.take_step(run, model, optimizer, batch)
            if place == stop_at:
                signal.raise_signal(signal.SIGUSR1)
        with torch.no_grad():
            run.sum(sum(len(model(batch[0])) for batch in val_loader))
        outside[epoch, "after"] = draw()
        same[epoch, "after"] = draw_same()
    run.finish()
    outside["end"] = draw()
    return outside, own, same


def replay_outside():
    """The script's own numbers, if nothing comes between its draws."""
    seed()
    return {place: draw() for place in [*itertools.product(range(EPOCHS), ("before", "after")), "end"]}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", WAYS)
def body_only_a_part_has_numbers_of_its_own(comm, way):
    with running(comm.Split(comm.rank), split_batches=True) as run:
        _, _, expected_same = script(run, way)
    with running(comm, split_batches=True) as run:
        outside, own, same = script(run, way, previews=True)
    assert outside == replay_outside()
    numbers = [number for drawn in comm.allgather(own) for three in drawn.values() for number in three]
    assert len(set(numbers)) == len(numbers)
    assert same == expected_same
    numbers = [number for drawn in same.values() for number in drawn]
    assert len(set(numbers)) == len(numbers)


def body_the_first_step_of_a_plain_range_is_alike_after_a_seed_for_each_worker(comm):
    with running(comm, split_batches=True) as run:
        model = loops.network()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(8, SAMPLES))
        seed(run.worker)
        drawn = []
        for batch in loader:
            drawn.append(draw_same())
            loops.take_step(run, model, optimizer, batch)
    assert comm.allgather(drawn) == [drawn] * comm.size


def body_a_plain_range_has_the_same_rule(comm):
    with running(comm, split_batches=True) as run:
        outside, own, same = script(run, epochs=range(EPOCHS))
    del same[0, "before"]  # which is before the training
    assert comm.allgather((outside, same)) == [(outside, same)] * comm.size
    assert len({drawn[0, 0] for drawn in comm.allgather(own)}) == comm.size


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("way", "ranks"), [("pass", 3), ("pass", 2), ("prefetcher", 3), ("split", 3)])
def body_a_resume_goes_on_with_all_three_streams(comm, way, ranks):
    with running(comm, split_batches=True) as run:
        outside, own, same = script(run, way)
    with shared_folder(comm) as folder:
        first = comm.Split(comm.rank < ranks)
        if comm.rank < ranks:
            with running(first, split_batches=True, checkpoint=folder) as run:
                script(run, way, stop_at=(1, 0))
        loops.rest_until_all_come(comm)
        with running(comm, split_batches=True, restore=folder) as run:
            resumed_outside, resumed_own, resumed_same = script(run, way)
    assert 0 < len(resumed_own) < len(own)
    assert resumed_outside.items() <= outside.items()
    assert resumed_same.items() <= same.items()
    assert ranks != comm.size or resumed_own.items() <= own.items()


def body_each_step_of_run_steps_has_own_numbers(comm):
    def count_steps(run):
        model = loops.network(nn.Dropout())
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(8, SAMPLES))
        seed()
        stream = loops.cycle(loader)
        drawn = []
        for _ in run.steps(6):
            drawn.append((draw(), draw_same()))
            loops.take_step(run, model, optimizer, next(stream))
        return *zip(*drawn, strict=True), draw()

    with running(comm.Split(comm.rank), split_batches=True) as run:
        _, expected_same, _ = count_steps(run)
    with running(comm, split_batches=True) as run:
        own, same, after = count_steps(run)
    assert len({three for drawn in comm.allgather(own) for three in drawn}) == 6 * comm.size
    assert same == expected_same
    seed()
    assert after == draw()


def body_kept_batches_keep_the_workers_apart_and_the_scripts_alike(comm):
    with running(comm, split_batches=True) as run:
        model = loops.network(nn.Dropout())
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(8, 24))
        seed()
        kept = itertools.cycle(loader)
        for _ in run.epochs(2):
            for batch in itertools.islice(kept, 4):
                own = draw()
                loops.take_step(run, model, optimizer, batch)
    assert len(set(comm.allgather(own))) == comm.size
    assert len(set(comm.allgather(draw()))) == 1


class Skipping(nn.Module):
    """Scales by one draw for the batch, and mixes the gathered rows, with or without activation checkpointing."""

    def __init__(self, recomputes):
        super().__init__()
        self.layers = loops.network().double()
        self.recomputes = recomputes

    def _scale(self, x):
        with nnlo.same_random():
            return (x * torch.rand(x.shape[1], dtype=x.dtype)).sin()

    def forward(self, x):
        x = self.layers(x.double())
        for _ in range(2):
            x = checkpoint(self._scale, x, use_reentrant=False) if self.recomputes else self._scale(x)
        with nnlo.same_random():
            x = nnlo.gather(x)
            return torch.lerp(x, x[torch.randperm(len(x))], np.random.beta(1, 1))


def mixed_loss(model, batch):
    return F.cross_entropy(model(batch[0]), nnlo.gather(batch[1]))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("call", ["loop", "fit"])
def body_draws_in_a_model_give_the_weights_of_one_process(comm, call):
    def train(comm, model):
        if call == "fit":
            options = {"optimizer": loops.plain_sgd, "epochs": 2, "split_batches": True, "verbose": False}
            nnlo.fit(model, batches(8, SAMPLES), comm=comm, step=mixed_loss, **options)
            return model.state_dict()
        with running(comm, split_batches=True) as run:
            return loops.train(run, model, batches(8, SAMPLES), loss=mixed_loss)

    expected = train(comm.Split(comm.rank), Skipping(recomputes=False))
    torch.testing.assert_close(train(comm, Skipping(recomputes=True)), expected, atol=1e-12, rtol=0)


def body_without_split_batches_the_context_does_nothing(comm):
    seed()
    expected = draw()
    seed()
    assert draw_same() == expected
    with running(comm) as run:
        drawn = []
        loops.train(run, loops.network(), batches(5), each_step=lambda _: drawn.append(draw_same()))
    assert len(set(comm.allgather(drawn[0]))) == comm.size


def leave_unseeded(comm):
    """As in new processes, but repeatable: torch starts with a seed of 64 bits."""
    random.seed(comm.rank)
    np.random.set_state(np.random.MT19937(comm.rank).state)
    torch.manual_seed(2**60 + comm.rank)


def body_unseeded_ranks_split_and_validate_alike(comm):
    leave_unseeded(comm)
    with RngState():
        first = comm.bcast(draw())
    with warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        assert draw() == first
        train, held_out = torch.utils.data.random_split(loops.dataset(SAMPLES), [18, 9])
        assert comm.allgather(train.indices) == [train.indices] * 3
        model = nn.Sequential(nn.Linear(6, 3), nn.Dropout())
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), torch.utils.data.DataLoader(train, 8))
        for _ in run.epochs(EPOCHS):
            for x, y, *_ in loader:
                assert len(set(comm.allgather(draw()))) == 3
                optimizer.zero_grad()
                run.backward(F.cross_entropy(model(x), y))
                optimizer.step()
            x, *_ = next(iter(torch.utils.data.DataLoader(held_out, 4, shuffle=True)))
            assert len(set(comm.allgather((x.sum().item(), draw())))) == 1
    assert not texts


@pytest.mark.parametrize("library", ["torch", "numpy"])
def body_ranks_with_seeds_of_their_own_keep_their_states(comm, library):
    leave_unseeded(comm)
    set_seed = torch.manual_seed if library == "torch" else np.random.seed
    set_seed(42 + comm.rank)
    with RngState():
        expected = draw()
    with warnings_of_nnlo() as texts, running(comm, split_batches=True):
        assert draw() == expected
    assert not texts


def body_the_seeds_that_a_training_leaves_are_no_seeds_by_rank(comm):
    RngState.seed(2**62 + comm.rank)  # as `MPIManager.train` does
    with running(comm, split_batches=True):
        assert len(set(comm.allgather(draw()))) == 1


def body_a_common_seed_of_torch_leaves_the_other_generators_to_be_shared(comm):
    leave_unseeded(comm)
    torch.manual_seed(42)
    with running(comm, split_batches=True):
        assert len(set(comm.allgather(draw()))) == 1


@pytest.mark.parametrize("is_alone", [False, True])
def body_init_leaves_the_states_of_one_process_and_of_other_runs(comm, is_alone):
    seed(comm.rank)
    with RngState():
        expected = draw()
    with running(comm.Split(comm.rank) if is_alone else comm, split_batches=is_alone):
        assert draw() == expected
