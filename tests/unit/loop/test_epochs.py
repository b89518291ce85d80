"""Steps, phases, stops and the end of a loop in one process."""

import contextlib
import copy
import functools
import json
import os
import signal

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from tests.support import loops
from tests.support.loops import Alone, assert_close, assert_same, batches, network, running, take_step, train


def train_in_phases(run, stop=None):
    """Two epochs of the last layer, then six steps of all layers with another optimizer."""
    model = network()
    model[0].requires_grad_(False)
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), batches(15))

    def step(batch):
        take_step(run, model, optimizer, batch)
        if stop is not None and run.step == stop:
            signal.raise_signal(signal.SIGUSR1)

    for _ in run.epochs(2, finish=False):
        for batch in loader:
            step(batch)
    model[0].weight.data *= 0.5
    optimizer = run.prepare(loops.adamw(model.requires_grad_(True)))
    for number in run.steps(6):
        step(loops.dataset()[number : number + 9])
    return model.state_dict()


@pytest.mark.parametrize("stop", [1, 5, 8, None])
def test_phases_resume(stop, tmp_path):
    with running(checkpoint=tmp_path) as run:
        train_in_phases(run, stop)
    assert (run.step == 12) == (stop is None)
    with running(checkpoint=tmp_path, restore="auto") as run:
        state = train_in_phases(run)
    assert_same(state, train_in_phases(Alone()))


def prepare_steps(run):
    """The model, and a function that takes one step with it."""
    model = network()
    model, optimizer = run.prepare(model, loops.momentum_sgd(model))
    return model, lambda: take_step(run, model, optimizer, loops.dataset()[:])


@pytest.mark.parametrize("clock", ["epochs", "steps"])
def test_a_plain_warm_up_is_not_counted_in_the_next_phase(clock):
    with running() as run:
        _, step = prepare_steps(run)
        step()
        step()
        assert [step() or number for number in getattr(run, clock)(3)] == [0, 1, 2]
        assert run.step == 5


def test_a_plain_phase_is_not_trained_twice(tmp_path):
    def script(second_phase):
        with running(checkpoint=tmp_path, restore="auto") as run:
            _, step = prepare_steps(run)
            for _ in run.steps(3, finish=False):
                step()
            return [step() or number for number in second_phase(run)]

    script(lambda run: range(2))
    with pytest.raises(OptionsError, match="to resume, write"):
        script(lambda run: range(2))
    assert script(lambda run: run.steps(4)) == [2, 3]


def test_a_break_shows_while_the_script_holds_the_iterator():
    with running(mode="easgd") as run:
        model, step = prepare_steps(run)
        best = copy.deepcopy(model.state_dict())
        phases = [run.steps(9, finish=False), run.steps(9)]
        seen = []
        for phase in (phases[0], phases[0], phases[1]):
            for number in phase:
                step()
                seen.append(number)
                break
        model.load_state_dict(best)
    assert seen == [0, 1, 0]
    assert_same(model.state_dict(), best)


def train_with_bare_except(run, stop=None):
    model = network()
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), batches(5))
    for epoch in run.epochs(2):
        iterator = iter(loader)
        for step in range(run.step, (epoch + 1) * 4):
            with contextlib.suppress(BaseException):
                batch = next(iterator)
            take_step(run, model, optimizer, batch)
            if step == stop:
                signal.raise_signal(signal.SIGUSR1)
    return model.state_dict()


def test_a_bare_except_does_not_swallow_a_stop(tmp_path):
    with running(checkpoint=tmp_path) as run, pytest.raises(SystemExit, match="85"):
        train_with_bare_except(run, stop=4)
    with running(checkpoint=tmp_path, restore="auto") as run:
        resumed = train_with_bare_except(run)
    with running() as run:
        assert_same(resumed, train_with_bare_except(run))


def test_the_last_steps_of_a_phase_need_no_validation(tmp_path):
    with running(early_stopping="val_loss,<,9", output=tmp_path, save_best="val_loss") as run:
        _, step = prepare_steps(run)
        for is_last in (False, True):
            for number in run.steps(3, finish=is_last):
                step()
                if number == 1:
                    run.log(val_loss=1)
        assert [entry.get("val_loss") for entry in run.finish()["epochs"]] == [1, None, 1, None]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("sizes", [(9, 15), (15, 9), (15, 15)])
@pytest.mark.parametrize("stop", [1, 2])
def test_steps_resume_at_the_end_of_zipped_loaders(sizes, stop, tmp_path):
    def script(stop=None, **options):
        with running(**options) as run:
            model = network()
            model, optimizer, *loaders = run.prepare(model, loops.momentum_sgd(model), *map(batches, sizes))
            pairs = (pair for _ in range(9) for pair in zip(*loaders, strict=False))
            for step in run.steps(7):
                take_step(run, model, optimizer, list(map(torch.cat, zip(*next(pairs), strict=True))))
                if step == stop:
                    signal.raise_signal(signal.SIGUSR1)
        return model.state_dict()

    script(stop, checkpoint=tmp_path)
    assert_same(script(checkpoint=tmp_path, restore="auto"), script())


def test_training_after_the_end_names_the_fix():
    with running() as run:
        train(run, network(), batches(9))
        with pytest.raises(OptionsError, match="finish=False"):
            list(run.steps(2))


def test_finished_steps_can_be_extended(tmp_path):
    def script(count):
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = network()
            model, optimizer = run.prepare(model, loops.adamw(model))
            return [take_step(run, model, optimizer, loops.dataset()[:]) or step for step in run.steps(count)]

    assert [script(3), script(3), script(5)] == [[0, 1, 2], [], [3, 4]]


def test_a_test_score_reaches_the_stored_history(tmp_path):
    with running(output=tmp_path) as run:
        train(run, network(), batches(9))
        for values in run.prepare(DataLoader(torch.arange(100.0), 32)):
            run.log(test_mean=values.mean())
    (path,) = tmp_path.glob("*history.json")
    assert json.loads(path.read_text())["epochs"][-1]["test_mean"] == pytest.approx(49.5)


@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
def test_rounds_end_the_loop(mode):
    with running(mode=mode, rounds=7, **({"sync_every": 1} if mode == "local" else {})) as run:
        train(run, network(), batches(9), epochs=5)
        assert [entry["updates"] for entry in run.finish()["epochs"]] == [5, 2]


class StopAtOnce(nnlo.Callback):
    def on_train_batch_end(self, batch, logs):
        self.manager.stop("enough", at_once=True)


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def test_a_stop_within_an_epoch_leaves_a_checkpoint(mode, tmp_path):
    with running(mode=mode, checkpoint=tmp_path, callbacks=[StopAtOnce()]) as run:
        train(run, network(), batches(3))
        assert run.finish()["outcome"] == "stopped"
    with running(mode=mode, checkpoint=tmp_path, restore="auto") as run:
        state = train(run, network(), batches(3))
        assert run.finish()["restored"]
    assert_close(state, train(Alone(), network(), batches(3)))


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def test_a_plain_range_trains_as_epochs_do_until_it_is_stopped(mode):
    def script(uses_range):
        with running(mode=mode, early_stopping="val_loss,<,1") as run:
            model = network(nn.BatchNorm1d(8), nn.Dropout())
            model, optimizer, loader = run.prepare(model, loops.adamw(model), batches(9, shuffle=True))
            for epoch in range(5) if uses_range else run.epochs(5):
                for batch in loader:
                    run.log(number=epoch)
                    take_step(run, model, optimizer, batch)
                run.log(val_loss=epoch)
            return model.state_dict(), [(entry["number"], entry["val_loss"]) for entry in run.finish()["epochs"]]

    assert_same(script(True), script(False))


class ProcessNumbers(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        return *super().__getitem__(index), os.getpid()


def test_loader_processes_outlast_the_signal_that_preempts_the_job(tmp_path):
    def preempt(batch):
        if run.step == 0:
            os.kill(batch[3][0], signal.SIGINT)
            assert os.system(f"kill -TERM {batch[3][0]} {os.getpid()}") == 0

    loader = DataLoader(ProcessNumbers(*loops.dataset().tensors), 3, num_workers=1)
    with pytest.raises(SystemExit, match="85"), nnlo.init(checkpoint=tmp_path, verbose=False) as run:
        train(run, network(), loader, each_step=preempt)


class EndlessLoader(DataLoader):
    def __iter__(self):
        while True:
            yield from super().__iter__()


def test_a_loader_that_does_not_follow_its_sampler_is_refused():
    with running() as run, pytest.raises(OptionsError, match="EndlessLoader"):
        list(run.prepare(EndlessLoader(loops.dataset(), 9)))


def test_two_passes_at_once_have_different_orders():
    with running() as run:
        loader = run.prepare(batches(45, shuffle=True))
        ((first, second),) = zip(loader, loader, strict=True)
    assert first[2].tolist() != second[2].tolist()


def test_a_new_iterator_for_each_step_gives_new_batches():
    with running() as run:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.adamw(model), batches(9, shuffle=True))
        seen = set()
        for _ in run.steps(4):
            batch = next(iter(loader))
            take_step(run, model, optimizer, batch)
            seen.add(tuple(batch[2].tolist()))
        assert (len(seen), run.finish()["epochs"][0]["samples"]) == (4, 36)


def test_passes_after_the_last_round_leave_the_buffers_alone():
    def script(passes):
        with running(rounds=3) as run:
            model = nn.BatchNorm1d(1)
            loader = DataLoader(torch.arange(20.0)[:, None], 4)
            model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), loader)
            for _ in range(passes):
                for x in loader:
                    run.backward(model(x).mean())
                    optimizer.step()
        return model.state_dict()

    assert_same(script(3), script(1))


@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_scheduler_of_one_epoch_may_step_before_the_first_resumed_backward(tmp_path):
    def script(run, stop=None):
        model, loader = run.prepare(network(), batches(9))
        for _ in run.epochs(3):
            optimizer = run.prepare(loops.adamw(model))
            scheduler = run.prepare(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5))
            for batch in loader:
                scheduler.step()
                take_step(run, model, optimizer, batch)
                if stop is not None and run.step == stop:
                    signal.raise_signal(signal.SIGUSR1)
        return model.state_dict()

    with running(checkpoint=tmp_path) as run:
        script(run, stop=5)
    assert 5 < run.step < 10
    with running(checkpoint=tmp_path, restore="auto") as run:
        assert_same(script(run), script(Alone()))


@pytest.mark.parametrize("has_closure", [False, True])
def test_several_steps_on_one_batch_record_their_mean_loss(has_closure):
    with running() as run:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(45))
        for x, _, _ in loader:
            for value in (1.0, 2.0, 6.0):
                loss = model(x).sum() * 0 + value
                if has_closure:
                    optimizer.step(functools.partial(run.backward, loss))
                else:
                    run.backward(loss)
                    optimizer.step()
        assert run.finish()["epochs"][0]["loss"] == 3.0


def accumulate(stop=None, **options):
    """Two epochs of five batches, with steps after the second, the fourth, and the pass; returns the history."""
    with running(log_every=2, **options) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(9))
        for epoch in run.epochs(2):
            for batch in loader:
                run.backward(loops.classify(model, batch))
                if run.batch_index % 2:
                    optimizer.step()
                    optimizer.zero_grad()
                if (epoch, run.batch_index) == stop:
                    signal.raise_signal(signal.SIGUSR1)
            optimizer.step()
            optimizer.zero_grad()
        return run.finish()


@pytest.mark.parametrize("resumes", [False, True])
def test_accumulated_batches_are_one_update(resumes, tmp_path):
    if resumes:
        assert accumulate((0, 1), checkpoint=tmp_path) is None
    history = accumulate(checkpoint=tmp_path, restore="auto")
    assert [entry["updates"] for entry in history["epochs"]] == [3, 3]
    assert [(entry["updates"], entry["samples"]) for entry in history["steps"]] == [(2, 36), (4, 63), (6, 90)]


def test_the_stop_message_names_the_keyword(tmp_path):
    with loops.warnings_of_nnlo() as texts:
        accumulate((0, 1), checkpoint=tmp_path)
    assert texts[-1].endswith("restore='auto' goes on from there")
