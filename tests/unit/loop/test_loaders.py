"""A prepared loader reads and draws as torch's loader does."""

import itertools
import signal
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, SubsetRandomSampler, TensorDataset

from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.loops import Alone, batches, network, running, take_step, train, warnings_of_nnlo


def prepare(run, *others, model=None):
    model = model or network()
    return run.prepare(model, loops.plain_sgd(model), *others)


LOADERS = {
    "shuffle": lambda generator: batches(9, shuffle=True, generator=generator),
    "short last batch": lambda generator: batches(10, shuffle=True, generator=generator),
    "persistent": lambda generator: batches(
        9, shuffle=True, generator=generator, num_workers=1, persistent_workers=True
    ),
    "subset": lambda generator: batches(9, sampler=SubsetRandomSampler(range(40), generator)),
    "replacement": lambda generator: batches(20, sampler=RandomSampler(range(45), True, 200, generator)),
}


def list_orders(run, kind, habit, stop=None, previews=False):
    generator = torch.Generator().manual_seed(3)
    model, optimizer, loader = prepare(run, LOADERS[kind](generator))
    other = run.prepare(batches(9, shuffle=habit == "zip", generator=generator))
    seen = []
    if previews:
        next(iter(loader))
        next(iter(other))
    for epoch in run.epochs(4):
        if habit == "new seed":
            generator.manual_seed(epoch)
        if habit == "new loader":
            loader = run.prepare(LOADERS[kind](generator), train=True)
        for parts in zip(*[loader, other][: 1 + (habit == "zip")], strict=False):
            take_step(run, model, optimizer, parts[0])
            seen.append([part[2].tolist() for part in parts])
            if len(seen) == stop:
                signal.raise_signal(signal.SIGUSR1)
            if habit == "break" and len(seen) % 3 == 0:
                break
        if habit == "validation":
            list(other)
    return seen


@pytest.mark.sampled
@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("habit", ["validation", "break", "new seed", "new loader"])
def test_a_generator_gives_torchs_order(kind, habit):
    with running() as run:
        assert list_orders(run, kind, habit, previews=True) == list_orders(Alone(), kind, habit)


@pytest.mark.parametrize("kind", ["shuffle", "short last batch", "subset"])
def test_zipped_loaders_may_share_a_generator(kind):
    with running() as run:
        assert list_orders(run, kind, "zip", previews=True) == list_orders(Alone(), kind, "zip")


@pytest.mark.sampled(3)
@pytest.mark.parametrize("habit", ["validation", "zip", "new seed", "new loader"])
@pytest.mark.parametrize("stop", [6, 10])
def test_a_generator_resumes(habit, stop, tmp_path):
    with running(checkpoint=tmp_path) as stopped:
        list_orders(stopped, "shuffle", habit, stop)
    assert stopped.step < 15
    with running(restore=tmp_path) as run:
        assert list_orders(run, "shuffle", habit) == list_orders(Alone(), "shuffle", habit)[stopped.step :]


class Noisy(TensorDataset):
    reads = 0

    def __getitem__(self, index):
        self.reads += 1
        x, *rest = super().__getitem__(index)
        return x + torch.rand(()), *rest


def test_only_what_the_script_fetches_is_read(tmp_path):
    data = Noisy(*loops.dataset().tensors)
    with running(checkpoint=tmp_path) as run:
        train(run, network(), DataLoader(data, 9))
    assert data.reads == 90


class StatefulLoader(DataLoader):
    def state_dict(self):
        return {"position": 0}


def test_a_state_without_the_position_in_a_pass_is_refused():
    with running() as run:
        model, optimizer, loader = prepare(run, StatefulLoader(loops.dataset(), 9))
        for _ in run.epochs(1):
            for batch in loader:
                take_step(run, model, optimizer, batch)
                with pytest.raises(OptionsError, match="lacks its position") if run.batch_index < 4 else nullcontext():
                    loader.state_dict()
            assert loader.state_dict() == {"position": 0}


def test_a_resume_names_other_data_without_reading_them(tmp_path):
    x, *rest = loops.dataset().tensors
    for epochs, sign in enumerate([1, 1, -1], 1):
        with warnings_of_nnlo() as texts, running(checkpoint=tmp_path, restore="auto") as run:
            train(run, network(), DataLoader(Noisy(sign * x, *rest), 9), epochs=epochs)
        assert ["other training data" in text for text in texts] == [True] * (sign < 0)
    with pytest.raises(OptionsError, match="other training data"), running(checkpoint=tmp_path, restore="auto") as run:
        train(run, network(), DataLoader(Noisy(x, *rest), 9), epochs=3)


def test_evaluations_draw_anew_and_leave_the_training_alone():
    def script(evaluations):
        with running() as run:
            model, optimizer, loader = prepare(run, DataLoader(Noisy(*loops.dataset().tensors), 9, shuffle=True))
            for _ in run.epochs(2):
                with torch.no_grad():
                    sums = {sum(x.sum().item() for x, _, _ in itertools.islice(loader, count)) for count in evaluations}
                assert len(sums) == len(evaluations)
                for batch in loader:
                    take_step(run, model, optimizer, batch)
        return model.state_dict()

    loops.assert_same(script([2, 2, None, None]), script([]))


def test_a_further_run_takes_the_same_loader_and_draws_anew():
    model = network()
    loader = batches(45, shuffle=True)
    draws = set()
    for _ in range(2):
        with running() as run:
            model, optimizer, loader = prepare(run, loader, model=model)
            assert run.prepare(loader) is loader
            for _ in run.epochs(2):
                for batch in loader:
                    take_step(run, model, optimizer, batch)
                    draws |= {tuple(batch[2].tolist()), torch.rand(()).item()}
        assert run.finish()["epochs"][-1]["samples"] == 90
    assert len(draws) == 8


@pytest.mark.parametrize("size", [2, 3, 9])
@pytest.mark.parametrize("order", [list, reversed])
def test_named_batches_count_once(size, order):
    with running() as run:
        model, optimizer, loader = prepare(run, batches(10))
        for _ in run.epochs(2):
            iterator = iter(loader)
            while group := list(itertools.islice(iterator, size)):
                for batch in order(group):
                    run.backward(loops.classify(model, batch), batch=batch)
                    run.backward(model(batch[0]).mean(), batch=batch[1])
                    assert run.samples == len(batch[0])
                optimizer.step()
    assert [entry["samples"] for entry in run.finish()["epochs"]] == [45, 90]


def test_a_batch_from_elsewhere_is_refused():
    with running() as run, pytest.raises(OptionsError, match="batch= is not from a prepared loader"):
        model, _, loader = prepare(run, batches(10))
        for x, _, _ in loader:
            run.backward(model(x).mean(), batch=x + 1)


def test_a_later_start_has_the_orders_of_those_epochs():
    def script(start):
        seen = []
        with running() as run:
            loaders = batches(45, shuffle=True), batches(45, sampler=DistributedSampler(range(45), 1, 0))
            model, optimizer = prepare(run)
            loaders = run.prepare(*loaders, train=True)
            for epoch in run.epochs(3, start=start):
                for parts in zip(*loaders, strict=True):
                    take_step(run, model, optimizer, parts[0])
                    seen.append([epoch, *(part[2].tolist() for part in parts)])
        return seen

    assert script(2) == script(0)[2:]
    assert script(3) == []


def test_the_state_holds_plain_values(tmp_path):
    with running(checkpoint=tmp_path) as run:
        run.state.update(best=np.float32(0.5), worst=float("inf"), curve=[1, 2])
        train(run, network(), batches(45), epochs=1)
    with running(restore=tmp_path) as run:
        curve = []
        run.state.update(best=9, new=1, curve=curve)
        train(run, network(), batches(45))
    assert run.state == {"best": 0.5, "worst": float("inf"), "new": 1, "curve": [1, 2]}
    assert run.state["curve"] is curve
    with pytest.raises(OptionsError, match=r"run\.state: .*set cannot"), running(checkpoint=tmp_path / "other") as run:
        run.state["seen"] = set()
        train(run, network(), batches(45))


@pytest.mark.parametrize("make", [loops.halving, torch.optim.lr_scheduler.ReduceLROnPlateau])
@pytest.mark.parametrize("is_prepared", [True, False])
def test_a_scheduler_that_no_checkpoint_holds_is_refused(is_prepared, make, tmp_path):
    refusal = nullcontext() if is_prepared else pytest.raises(OptionsError, match="scheduler is not prepared")
    with refusal, running(checkpoint=tmp_path) as run:
        model, optimizer = prepare(run)
        scheduler = make(optimizer)
        run.prepare(scheduler if is_prepared else None)
        for _ in run.steps(1):
            take_step(run, model, optimizer, loops.dataset()[:])
    assert any(tmp_path.glob("0*")) == is_prepared
