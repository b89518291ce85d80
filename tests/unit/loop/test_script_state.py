"""What a script keeps beside its prepared objects survives a resume, or is named."""

import random
import signal

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset

from nnlo.loop.data.contents import describe_contents, find_differences
from tests.support import loops
from tests.support.loops import assert_same, network, running, take_step, warnings_of_nnlo


def train(folder, begin_epoch, stop=None):
    model = network(torch.nn.Dropout())
    data = list(loops.dataset(20))
    with running(checkpoint=folder, restore="auto") as run:
        model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), DataLoader(data, 4))
        for _ in run.epochs(3):
            factor = begin_epoch(model, data) or 1
            for x, y, _ in loader:
                take_step(run, model, optimizer, (x * factor, y))
                if run.step == stop:
                    signal.raise_signal(signal.SIGUSR1)
    return model.state_dict()


def test_a_group_that_the_script_holds_still_sets_the_rate_after_a_resume(tmp_path):
    def decay(folder, stop=None):
        model = network()
        optimizer = loops.momentum_sgd(model)
        group = optimizer.param_groups[0]
        with running(checkpoint=folder, restore="auto") as run:
            model, optimizer, loader = run.prepare(model, optimizer, DataLoader(loops.dataset(20), 4))
            for epoch in run.epochs(3):
                group["lr"] = 0.1 / (1 + epoch)
                for batch in loader:
                    take_step(run, model, optimizer, batch)
                    if run.step == stop:
                        signal.raise_signal(signal.SIGUSR1)
        return model.state_dict()

    decay(tmp_path / "stopped", stop=2)
    assert_same(decay(tmp_path / "stopped"), decay(tmp_path / "whole"))


def draw_factor(model, data):
    return random.random() + np.random.rand() + torch.rand(())


def pull_back(model, data):
    weight = model[0].weight
    if not hasattr(weight, "anchor"):
        weight.anchor = weight.data.clone()
    weight.data.lerp_(weight.anchor, 0.5)


@pytest.mark.parametrize("begin_epoch", [draw_factor, pull_back])
def test_the_first_lines_of_an_epoch_have_the_same_effect_after_a_resume(begin_epoch, tmp_path):
    train(tmp_path / "stopped", begin_epoch, stop=5)
    assert_same(train(tmp_path / "stopped", begin_epoch), train(tmp_path / "whole", begin_epoch))


def test_a_resume_within_an_epoch_gives_no_warning(tmp_path):
    train(tmp_path, draw_factor, stop=5)
    with warnings_of_nnlo() as texts:
        train(tmp_path, draw_factor)
    assert texts == []


@pytest.mark.parametrize(("stop", "warns"), [(0, False), (5, True)])
def test_a_resume_names_the_shuffles_of_earlier_epochs(stop, warns, tmp_path):
    train(tmp_path, lambda model, data: random.shuffle(data), stop)
    with warnings_of_nnlo() as texts:
        train(tmp_path, lambda model, data: random.shuffle(data))
    assert any("dataset is not as it was" in text for text in texts) == warns


@pytest.mark.parametrize("kind", [list, np.array, torch.tensor, pd.DataFrame, lambda rows: np.array(rows, str)])
def test_another_order_shows_in_the_contents(kind):
    def describe(rows):
        dataset = Dataset()
        dataset.table = kind(rows)
        return describe_contents(ConcatDataset([Subset(dataset, [0])]))

    assert find_differences(describe([1, 2, 3]), describe([1, 2, 3])) == []
    assert find_differences(describe([1, 2, 3]), describe([2, 1, 3])) == ["dataset.0.dataset.table"]


@pytest.mark.parametrize(
    "make", [torch.Generator().manual_seed, np.random.default_rng, np.random.RandomState, random.Random]
)
def test_a_prepared_generator_resumes(make, tmp_path):
    def draw(generator):
        return torch.rand((), generator=generator) if isinstance(generator, torch.Generator) else generator.random()

    drawn = []
    for steps in (2, 4):
        model = network()
        with running(checkpoint=tmp_path, restore="auto") as run:
            model, optimizer, generator = run.prepare(model, loops.plain_sgd(model), make(1))
            for _ in run.steps(steps):
                drawn.append(draw(generator))
                take_step(run, model, optimizer, loops.dataset()[:])
    generator = make(1)
    assert drawn == [draw(generator) for _ in range(4)]


def test_removed_keys_stay_removed_and_new_keys_stay(tmp_path):
    for steps in (1, 2, 3):
        model = network()
        with running(checkpoint=tmp_path, restore="auto") as run:
            model, optimizer = run.prepare(model, loops.plain_sgd(model))
            run.state.update(warm_up=True, waiting={1: "a", 2: "b"})
            if steps == 3:
                run.state["waiting"][3] = run.state["new"] = "c"
            for step in run.steps(steps):
                if step == 0:
                    del run.state["warm_up"], run.state["waiting"][1]
                take_step(run, model, optimizer, loops.dataset()[:])
    assert run.state == {"waiting": {2: "b", 3: "c"}, "new": "c"}


@pytest.mark.parametrize("zeros", [torch.zeros, np.zeros])
def test_arrays_are_filled_in_place_unless_the_run_has_replaced_them(zeros, tmp_path):
    for stop in (10, None):
        model = network()
        total, listed, origin = zeros(2), zeros(()), zeros(2)
        with running(checkpoint=tmp_path, restore="auto") as run:
            model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), loops.batches(5))
            run.state.update(total=total, parts=[{"listed": listed}], moved=origin)
            for _ in run.epochs(2):
                of_epoch = run.state["of_epoch"] = zeros(2)
                run.state["is_first_batch"] = True
                for batch in loader:
                    assert run.state.pop("is_first_batch", False) == (run.batch_index == 0)
                    take_step(run, model, optimizer, batch)
                    for array in (total, listed, of_epoch):
                        array += 1
                    if run.step == stop:
                        signal.raise_signal(signal.SIGUSR1)
                run.state["moved"] = run.state["moved"] + 1
    arrays = (total, listed, of_epoch, origin, run.state["moved"])
    assert [array.tolist() for array in arrays] == [[18, 18], 18, [9, 9], [0, 0], [2, 2]]
    assert type(run.state["moved"]) is type(origin)
