"""A resumed run follows the schedule of the script as it is now; an unchanged script resumes exactly."""

from functools import partial

import pytest
from torch.optim import SGD, lr_scheduler
from torch.optim.swa_utils import SWALR

import nnlo
from nnlo.checkpoint.store import find_latest_checkpoint
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, Preempted
from nnlo.loop.objects import LoopObjects
from nnlo.roles.coordinator.controller import TrainingController
from tests.support import loops
from tests.support.callbacks import Told
from tests.support.loops import assert_close, assert_same, running, take_step
from tests.support.schedules import BATCH, SAMPLES, SCHEDULERS, STEPS, WITHOUT_HORIZON, Script, train_plainly

COSINE = "CosineAnnealingLR"
PLATEAU = "ReduceLROnPlateau"
INTERFACES = {"fit": Script.fit, "objects": partial(Script.fit, has_objects=True), "loop": Script.loop}


def read_changes(caplog):
    return [text for text in caplog.messages if "restore" in text]


def store_as_release(monkeypatch):
    """Leave out the keys that checkpoints up to version 0.6.0 lack."""
    later = {TrainingController: ("schedule", "optimizer_use"), LoopObjects: ("schedulers", "optimizer_uses")}
    for owner, keys in later.items():

        def state_dict(self, original=owner.state_dict, keys=keys):
            return {name: value for name, value in original(self).items() if name not in keys}

        monkeypatch.setattr(owner, "state_dict", state_dict)


def test_a_longer_cosine_falls_on(tmp_path, caplog):
    first, second = Script(COSINE, 3), Script(COSINE, 8)
    first.fit(tmp_path)
    assert_close(second.fit(tmp_path), train_plainly(first, second))
    assert read_changes(caplog) == [
        "`restore`: the saved run had CosineAnnealingLR(T_max=3), and this run has CosineAnnealingLR(T_max=8): the new "
        "schedule goes on from step 9"
    ]


def test_all_schedulers_of_torch_are_tried():
    assert set(SCHEDULERS) == set(lr_scheduler.__all__) - {"LRScheduler"}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("interface", ["fit", "loop"])
@pytest.mark.parametrize("name", SCHEDULERS)
def test_each_scheduler_resumes_unchanged_and_with_a_longer_horizon(
    name, interface, is_released, tmp_path, caplog, monkeypatch
):
    if is_released:
        store_as_release(monkeypatch)
    train = INTERFACES[interface]
    train(Script(name, 2, horizon=4), tmp_path / "resumed")
    first = Script(name, 4)
    assert_same(train(first, tmp_path / "resumed"), train(first, tmp_path / "whole"))
    assert read_changes(caplog) == []
    if is_released:
        return
    second = Script(name, 6)
    assert_close(train(second, tmp_path / "resumed"), train_plainly(first, second))
    assert len(read_changes(caplog)) == (name not in WITHOUT_HORIZON)


@pytest.mark.parametrize("interface", ["fit", "loop"])
def test_a_released_checkpoint_keeps_its_settings_with_a_warning(interface, tmp_path, caplog, monkeypatch):
    store_as_release(monkeypatch)
    first = Script(COSINE, 2, horizon=4)
    INTERFACES[interface](first, tmp_path)
    assert_close(INTERFACES[interface](Script(COSINE, 4, horizon=8), tmp_path), train_plainly(first, Script(COSINE, 4)))
    assert caplog.text.count("CosineAnnealingLR(T_max=8) goes on as CosineAnnealingLR(T_max=4)") == 1


CHANGES = {
    "rate": (Script("StepLR", 3), Script("StepLR", 5, horizon=3, lr=0.03), "the learning rate 0.03: "),
    "constant rate": (Script(None, 2), Script(None, 4, lr=0.03), "the learning rate 0.03"),
    "rate on a plateau": (Script(PLATEAU, 4), Script(PLATEAU, 6, lr=0.03), "the learning rate 0.03"),
    "removed": (Script(COSINE, 3), Script(None, 5), "no scheduler"),
    "removed cycle": (Script("OneCycleLR", 3), Script(None, 5), "no scheduler"),
    "class": (Script("StepLR", 3), Script("OneCycleLR", 6), "OneCycleLR"),
    "by steps": (Script("OneCycleLR", 2, interval="step"), Script("OneCycleLR", 4, interval="step"), "total_steps=12"),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("interface", INTERFACES)
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_takes_effect_and_is_logged_once(change, interface, tmp_path, caplog):
    first, second, words = CHANGES[change]
    train = INTERFACES[interface]
    train(first, tmp_path)
    train(Script(**vars(second) | {"epochs": second.epochs - 1, "horizon": second.horizon or second.epochs}), tmp_path)
    assert_close(train(second, tmp_path), train_plainly(first, second))
    [line] = read_changes(caplog)
    assert words in line.partition("this run has")[2]


@pytest.mark.parametrize("name", [COSINE, PLATEAU, "OneCycleLR"])
def test_fit_takes_an_added_scheduler_to_the_saved_step(name, tmp_path):
    first, second = Script(None, 3), Script(name, 6)
    first.fit(tmp_path)
    assert_close(second.fit(tmp_path), train_plainly(first, second))


@pytest.mark.parametrize("interface", ["fit", "loop"])
def test_the_final_rate_of_swa_is_a_setting(interface, tmp_path, caplog):
    class Averaging(Script):
        def make_scheduler(self, optimizer):
            return SWALR(optimizer, swa_lr=0.1 / self.epochs, anneal_epochs=3)

    first, second = Averaging("SWALR", 2), Averaging("SWALR", 4)
    INTERFACES[interface](first, tmp_path)
    assert_close(INTERFACES[interface](second, tmp_path), train_plainly(first, second))
    [line] = read_changes(caplog)
    assert "this run has SWALR(swa_lr=[0.025])" in line


def test_a_loop_is_told_to_step_an_added_scheduler(tmp_path):
    first, second = Script(None, 3), Script(COSINE, 6)
    first.loop(tmp_path)
    with pytest.raises(OptionsError, match="step it as the loop would have in the 3 epochs and 9 steps so far"):
        second.loop(tmp_path)

    class Stepped(Script):
        def make_scheduler(self, optimizer):
            scheduler = super().make_scheduler(optimizer)
            optimizer.step()
            for _ in range(3):
                scheduler.step()
            return scheduler

    assert_close(Stepped(COSINE, 6).loop(tmp_path), train_plainly(first, second))


def test_a_named_schedule_takes_the_place_of_a_scheduler(tmp_path, caplog):
    Script(COSINE, 3).fit(tmp_path)
    weights = Script(None, 6).fit(tmp_path, schedule="step", schedule_params={"every": 2, "by": 0.5})
    assert_close(weights, train_plainly(Script(COSINE, 3), Script("StepLR", 6)))
    [line] = read_changes(caplog)
    assert "this run has no scheduler and the schedule step (by=0.5, every=2)" in line


@pytest.mark.parametrize("interface", ["fit", "loop"])
def test_a_change_takes_effect_within_an_epoch(interface, tmp_path):
    first, second = (Script(COSINE, epochs, interval="step") for epochs in (3, 5))
    if interface == "fit":
        with pytest.raises(Preempted):
            first.fit(tmp_path, callbacks=[Told(4 * BATCH)])
    else:
        first.loop(tmp_path, stop=3)
    steps = find_latest_checkpoint(tmp_path).manifest["rounds"]
    assert steps % STEPS
    assert_close(INTERFACES[interface](second, tmp_path), train_plainly(first, second, steps))


@pytest.mark.parametrize("interface", ["fit", "loop"])
def test_a_scheduler_that_ends_before_the_saved_step_is_refused(interface, tmp_path):
    INTERFACES[interface](Script("OneCycleLR", 5, horizon=6), tmp_path)
    with pytest.raises(OptionsError, match=r"total_steps=3.*make it as long as the whole run"):
        INTERFACES[interface](Script("OneCycleLR", 6, horizon=3), tmp_path)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("interface", ["fit", "loop"])
@pytest.mark.parametrize(("lr", "rate"), [(0.1, "0.025"), (0.2, "0.05 (saved: 0.025)")])
def test_the_log_has_the_present_rate_and_a_saved_one_that_differs(lr, rate, interface, tmp_path, caplog):
    caplog.set_level("INFO", logger="nnlo")
    INTERFACES[interface](Script("StepLR", 2, horizon=3), tmp_path)
    INTERFACES[interface](Script("StepLR", 3, lr=lr), tmp_path)
    [record] = [record for record in caplog.records if "goes on from checkpoint" in record.message]
    assert record.levelname == "INFO"
    assert record.message.endswith(f": epoch 2, step 6, learning rate {rate}")


def test_the_log_shows_a_schedule_of_the_loop_that_begins_again(tmp_path, caplog):
    caplog.set_level("INFO", logger="nnlo")
    for steps in (4, 6):
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = loops.network()
            model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), loops.batches(BATCH, SAMPLES))
            for count, (_, batch) in enumerate(zip(run.steps(steps), loops.cycle(loader), strict=False), 1):
                optimizer.param_groups[0]["lr"] = 0.01 * count
                take_step(run, model, optimizer, batch)
    assert caplog.text.count("step 4, learning rate 0.01 (saved: 0.04)") == 1


class Halving(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        if epoch == 0:
            self.manager.lr /= 2


@pytest.mark.sampled(3)
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("name", [None, COSINE, "MultiplicativeLR"])
def test_the_rate_that_a_callback_has_set_stays(name, is_released, tmp_path, monkeypatch):
    if is_released:
        store_as_release(monkeypatch)
    Script(name, 2, horizon=4).fit(tmp_path / "resumed", callbacks=[Halving()])
    resumed, whole = (Script(name, 4).fit(tmp_path / folder, callbacks=[Halving()]) for folder in ("resumed", "whole"))
    assert_same(resumed, whole)


def test_the_rate_of_a_callback_goes_with_the_callback(tmp_path):
    Script(None, 1).fit(tmp_path, callbacks=[Halving()])
    with pytest.raises(OptionsError, match="a callback of the saved run has changed the learning rate"):
        Script(None, 3, lr=0.2).fit(tmp_path, callbacks=[Halving()])
    assert_close(Script(None, 3).fit(tmp_path), train_plainly(Script(None, 1), Script(None, 3)))


@pytest.mark.parametrize("name", [COSINE, PLATEAU])
def test_objects_that_have_trained_go_on_as_they_are(name, tmp_path, caplog):
    script = Script(name, 6)
    model = loops.network()
    optimizer = script.make_optimizer(model)
    options = {"optimizer": optimizer, "scheduler": script.make_scheduler(optimizer), "step": loops.classify}
    for epochs in (4, 6):
        data = loops.batches(BATCH, SAMPLES)
        nnlo.fit(model, data, epochs=epochs, checkpoint=tmp_path, restore="auto", verbose=False, **options)
    assert_close(model.state_dict(), train_plainly(script, script))
    assert read_changes(caplog) == []


def list_loop_rates(folder, epochs, make_scheduler, after_epoch, is_late=False):
    """The rate in each epoch of a loop that calls `after_epoch(run, scheduler, epoch)` after the scheduler's step."""
    rates = []
    with running(checkpoint=folder, restore="auto") as run:
        model = loops.network()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), loops.batches(BATCH, BATCH))
        scheduler = None if is_late else run.prepare(make_scheduler(run, optimizer))
        for epoch in run.epochs(epochs):
            scheduler = scheduler or run.prepare(make_scheduler(run, optimizer))
            for batch in loader:
                take_step(run, model, optimizer, batch)
            rates.append(optimizer.param_groups[0]["lr"])
            scheduler.step()
            after_epoch(run, scheduler, epoch)
    return rates


def change_by_hand(run, scheduler, epoch):
    run.state["factor"] = 0.5**epoch
    scheduler.optimizer.param_groups[0]["lr"] *= 0.7
    scheduler.gamma = 0.9**epoch


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "make_scheduler",
    [
        lambda run, optimizer: lr_scheduler.ExponentialLR(optimizer, 0.5),
        lambda run, optimizer: lr_scheduler.LambdaLR(optimizer, lambda _: run.state.get("factor", 1)),
    ],
)
@pytest.mark.parametrize("is_released", [False, True])
def test_what_a_loop_changes_by_hand_is_no_change_of_the_script(make_scheduler, is_released, tmp_path, monkeypatch):
    if is_released:
        store_as_release(monkeypatch)
    rates = [list_loop_rates(tmp_path / "resumed", epochs, make_scheduler, change_by_hand) for epochs in (3, 5)]
    assert rates[0] + rates[1] == list_loop_rates(tmp_path / "whole", 5, make_scheduler, change_by_hand)


@pytest.mark.parametrize("is_released", [False, True])
def test_a_function_may_read_a_variable_that_the_loop_changes(is_released, tmp_path, monkeypatch):
    if is_released:
        store_as_release(monkeypatch)

    def train(epochs):
        scale = 1.0

        def make_scheduler(run, optimizer):
            return lr_scheduler.LambdaLR(optimizer, lambda step: scale * 0.5**step)

        def lower(*_):
            nonlocal scale
            scale = 0.1

        return list_loop_rates(tmp_path, epochs, make_scheduler, lower)

    assert train(3) + train(4) == pytest.approx([0.1, 0.05, 0.0025, 0.00125])


def test_only_the_arguments_that_a_function_reads_tell_whether_it_is_edited(tmp_path):
    def train(epochs, decay):
        arguments = {"epochs": epochs, "decay": decay, "scale": 1.0}

        def make_scheduler(run, optimizer):
            return lr_scheduler.LambdaLR(optimizer, lambda step: arguments["scale"] * arguments["decay"] ** step)

        return list_loop_rates(tmp_path, epochs, make_scheduler, lambda *_: arguments.update(scale=0.1))

    assert train(3, 0.5) + train(4, 0.5) == pytest.approx([0.1, 0.05, 0.0025, 0.00125])
    assert train(5, 0.9) == pytest.approx([0.1 * 0.9**4])


@pytest.mark.parametrize(
    "functions",
    [
        (lambda step: 1 - step / 3, lambda step: 1 - step / 5),
        [lambda step, length=length: 1 - step / length for length in (3, 5)],
    ],
)
def test_an_edited_function_holds_from_the_saved_step(functions, tmp_path):
    for epochs, function in zip((3, 5), functions, strict=True):
        make_scheduler = partial(lambda own, _, optimizer: lr_scheduler.LambdaLR(optimizer, own), function)
        rates = list_loop_rates(tmp_path, epochs, make_scheduler, lambda *_: None)
    assert rates == pytest.approx([0.04, 0.02])


class Floored(lr_scheduler.LambdaLR):
    def step(self):
        super().step()
        self.optimizer.param_groups[0]["lr"] = max(0.07, self.optimizer.param_groups[0]["lr"])
        self._last_lr = [self.optimizer.param_groups[0]["lr"]]


@pytest.mark.parametrize(
    "make_scheduler",
    [
        lambda run, optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step * run.state.get("factor", 1)),
        lambda run, optimizer: Floored(optimizer, lambda step: 0.5**step),
    ],
)
def test_a_rate_that_goes_by_more_than_the_step_is_no_change(make_scheduler, tmp_path, caplog):
    def train(folder, epochs):
        return list_loop_rates(tmp_path / folder, epochs, make_scheduler, lambda run, *_: run.state.update(factor=0.5))

    assert train("resumed", 3) + train("resumed", 5) == train("whole", 5)
    assert read_changes(caplog) == []


def test_a_scheduler_that_the_script_has_set_back_is_stepped_from_there(tmp_path):
    def make_scheduler(length, run, optimizer):
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / length)
        scheduler.last_epoch = -1
        return scheduler

    for epochs in (3, 5):
        rates = list_loop_rates(tmp_path, epochs, partial(make_scheduler, epochs), lambda *_: None)
    assert rates == pytest.approx([0.06, 0.04])


class ByEpoch:
    def __init__(self, optimizer, length):
        self.optimizer = optimizer
        self.length = length
        self.last_epoch = 0

    def step(self, epoch):
        self.last_epoch = epoch
        self.optimizer.param_groups[0]["lr"] = 0.1 * (1 - epoch / self.length)

    def state_dict(self):
        return {"length": self.length, "last_epoch": self.last_epoch}

    def load_state_dict(self, state):
        vars(self).update(state)


def test_a_scheduler_whose_step_needs_an_argument_follows_at_its_next_step(tmp_path, caplog):
    for epochs in (2, 4):
        rates = []
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = loops.network()
            model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), loops.batches(BATCH, BATCH))
            scheduler = run.prepare(ByEpoch(optimizer, epochs))
            for epoch in run.epochs(epochs):
                scheduler.step(epoch)
                rates.append(optimizer.param_groups[0]["lr"])
                for batch in loader:
                    take_step(run, model, optimizer, batch)
    assert rates == pytest.approx([0.05, 0.025])
    [line] = read_changes(caplog)
    assert "ByEpoch(length=4): the new schedule begins only when the loop next steps the scheduler" in line


def test_a_changed_scheduler_needs_the_groups_that_the_loop_has_added(tmp_path):
    def train(epochs, has_all_groups=False):
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = loops.network()
            groups = [{"params": model[2].parameters()}, {"params": model[0].parameters(), "lr": 0.01}]
            optimizer = SGD(groups if has_all_groups else groups[:1], lr=0.1)
            scheduler = lr_scheduler.PolynomialLR(optimizer, epochs)
            loader = run.prepare(model, optimizer, scheduler, loops.batches(BATCH, BATCH))[-1]
            for _ in run.epochs(epochs):
                if len(optimizer.param_groups) == 1:
                    optimizer.add_param_group(groups[1])
                rates = [group["lr"] for group in optimizer.param_groups]
                for batch in loader:
                    take_step(run, model, optimizer, batch)
                scheduler.step()
        return rates

    train(2)
    with pytest.raises(OptionsError, match="create the optimizer with all of its groups"):
        train(4)
    assert train(4, has_all_groups=True) == pytest.approx([0.025, 0.0025])


def test_a_group_that_a_released_run_has_added_is_no_change(tmp_path, caplog, monkeypatch):
    store_as_release(monkeypatch)
    for epochs in (2, 4):
        with running(checkpoint=tmp_path, restore="auto") as run:
            model = loops.network()
            optimizer = SGD(model[2].parameters(), lr=0.1)
            scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
            loader = run.prepare(model, optimizer, scheduler, loops.batches(BATCH, BATCH))[-1]
            for epoch in run.epochs(epochs):
                if epoch == 1:
                    optimizer.add_param_group({"params": model[0].parameters()})
                    scheduler.base_lrs.append(0.01)
                if epoch >= 1:
                    scheduler.lr_lambdas = scheduler.lr_lambdas[:1] * 2
                for batch in loader:
                    take_step(run, model, optimizer, batch)
                scheduler.step()
    assert scheduler.get_last_lr() == pytest.approx([0.1 / 16, 0.01 / 16])
    assert read_changes(caplog) == []


def test_a_scheduler_that_is_prepared_within_the_loop_gets_a_warning(tmp_path, caplog):
    for epochs in (2, 4):
        make_scheduler = partial(lambda size, _, optimizer: lr_scheduler.StepLR(optimizer, size), epochs)
        list_loop_rates(tmp_path, epochs, make_scheduler, lambda *_: None, is_late=True)
    assert any("StepLR(step_size=4) goes on as StepLR(step_size=2)" in text for text in caplog.messages)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "allreduce", "split_batches": True},
        {"mode": "downpour", "n_servers": 2},
    ],
)
@pytest.mark.parametrize("second", [Script("OneCycleLR", 5), Script(None, 5, lr=0.03)])
def test_all_ranks_follow(options, second, tmp_path):
    first = Script("OneCycleLR", 3)
    first.fit(tmp_path, comm=VirtualWorld(3), **options)
    assert_close(second.fit(tmp_path, comm=VirtualWorld(3), **options), train_plainly(first, second))


def test_a_schedule_by_steps_goes_on_from_the_same_epoch_with_more_workers(tmp_path):
    for workers, epochs in ((1, 2), (3, 4)):
        steps = 4 * STEPS // workers
        history = nnlo.fit(
            loops.network(),
            loops.batches(BATCH, SAMPLES),
            step=loops.classify,
            optimizer="sgd",
            lr=0.1,
            scheduler=partial(lr_scheduler.PolynomialLR, total_iters=steps),
            scheduler_interval="step",
            mode="allreduce",
            epochs=epochs,
            comm=VirtualWorld(1 + workers),
            checkpoint=tmp_path,
            restore="auto",
            verbose=False,
        )
    assert [entry["lr"] for entry in history["epochs"][2:]] == pytest.approx([0.05, 0.025])
