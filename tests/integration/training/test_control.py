"""Schedulers, averaged weights and the changes of callbacks, on every path, against a plain loop."""

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from nnlo import Algo, Callback
from nnlo.comm.costs import Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, Preempted, TrainingError
from nnlo.optim import Schedule
from tests.support.jobs import Batches, labelled, on_one_host, same_bits, train_here

EPOCHS = 4
STEPS = 3
X, Y = labelled(24 * STEPS)
SETTINGS = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}


def sgd(**options):
    return Algo("sgd", **SETTINGS, **options)


#: The world, the algorithm, the number of workers, and further options.
PATHS = {
    "one process": lambda: (None, sgd(), 1, {}),
    "messages": lambda: (VirtualWorld(2), sgd(), 1, {}),
    "shared memory": lambda: (on_one_host(2), sgd(), 1, {}),
    "hogwild": lambda: (on_one_host(2), sgd(hogwild=True), 1, {}),
    "synchronous": lambda: (VirtualWorld(3), sgd(synchronous=True), 2, {}),
    "synchronous in shared memory": lambda: (on_one_host(3), sgd(synchronous=True, validate_every=4), 2, {}),
    "aggregators": lambda: (VirtualWorld(5), sgd(synchronous=True), 2, {"num_masters": 3}),
    "allreduce": lambda: (VirtualWorld(3), sgd(mode="allreduce"), 2, {}),
    "local": lambda: (VirtualWorld(2), Algo(None, mode="local", worker_optimizer_params=SETTINGS), 1, {}),
}


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(X.shape[1], 6), nn.Tanh(), nn.Linear(6, int(Y.max()) + 1))


def batches(size):
    return [(X[start : start + size], Y[start : start + size]) for start in range(0, len(Y), size)]


def learn(world, algo, workers, more, **options):
    data = Batches(batches(24 // workers))
    return train_here(world, data, algo, network, epochs=EPOCHS, val=Batches([(X, Y)]), **more, **options)


class FineTune(Callback):
    def on_train_begin(self, logs):
        self.manager.model[0].requires_grad_(False)

    def on_epoch_begin(self, epoch, logs):
        self.manager.optimizer.param_groups[0]["lr"] *= 0.7

    def on_epoch_end(self, epoch, logs):
        self.manager.model[0].requires_grad_(epoch != 2)
        self.manager.model[2].bias.requires_grad_(epoch != 0)


class WarmUp(Callback):
    def on_train_batch_end(self, batch, logs):
        self.manager.lr = 0.01 * (batch + 1)


class Plain:
    """A plain loop, which stands in for the manager of its callback."""

    def __init__(self, scheduler=None, scheduler_interval="epoch", ema=None, callbacks=(), make_optimizer=None):
        self.model = network()
        self.optimizer = torch.optim.SGD(self.model.parameters(), **SETTINGS)
        if make_optimizer:
            self.optimizer = make_optimizer(self.model)
        scheduler = scheduler and scheduler(self.optimizer)
        average = ema and AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(ema))
        self.result = average.module if ema else self.model
        self.rates = []
        self.val_losses = []
        callback = callbacks[0] if callbacks else Callback()
        callback.manager = self
        callback.on_train_begin({})
        for epoch in range(EPOCHS):
            callback.on_epoch_begin(epoch, {})
            for step, (x, y) in enumerate(batches(24)):
                self.optimizer.zero_grad()
                loss_of(self.model, x, y).backward()
                self.optimizer.step()
                rate = self.optimizer.param_groups[0]["lr"]
                callback.on_train_batch_end(epoch * STEPS + step, {})
                if scheduler_interval == "step":
                    scheduler.step()
                if ema:
                    average.update_parameters(self.model)
            self.rates.append(rate)
            self.val_losses.append(loss_of(self.result, X, Y).item())
            if scheduler and scheduler_interval == "epoch":
                scheduler.step(*self.val_losses[-1:] if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) else ())
            callback.on_epoch_end(epoch, {})

    lr = property(fset=lambda self, lr: self.optimizer.param_groups[0].update(lr=lr))


def loss_of(model, x, y):
    return nn.functional.cross_entropy(model(torch.as_tensor(x)), torch.as_tensor(y))


HABITS = {
    "by epoch": lambda: {"scheduler": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [1, 3], 0.5)},
    "plateau": lambda: {
        "scheduler": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
    },
    "one cycle and ema": lambda: {
        "scheduler": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=EPOCHS * STEPS),
        "scheduler_interval": "step",
        "ema": 0.8,
    },
    "fine-tuning": lambda: {"callbacks": [FineTune()]},
    "warm-up and ema": lambda: {"callbacks": [WarmUp()], "ema": 0.5},
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("path", PATHS)
def test_it_trains_like_a_plain_loop(path, habit):
    run = learn(*PATHS[path](), **HABITS[habit]())
    plain = Plain(**HABITS[habit]())
    assert len(set(plain.rates)) > 1
    assert [entry["lr"] for entry in run.history["epochs"]] == plain.rates
    assert [entry["val_loss"] for entry in run.history["epochs"]] == pytest.approx(plain.val_losses, abs=1e-5)
    torch.testing.assert_close(run.state, dict(plain.result.state_dict()), atol=1e-5, rtol=0)


class Preempt(Callback):
    changes_training = False

    def __init__(self, step):
        self.step = step

    def on_train_batch_end(self, batch, logs):
        if batch == self.step:
            self.manager.signals.caught = "SIGUSR1"


OTHER_PATHS = {
    "easgd": lambda: (VirtualWorld(3), Algo(None, mode="easgd", synchronous=True), 2, {}),
    "easgd in shared memory": lambda: (on_one_host(2), Algo(None, mode="easgd"), 1, {}),
    "outer momentum": lambda: (VirtualWorld(3), Algo(None, mode="local", outer_momentum=0.5), 2, {}),
    "graph": lambda: (VirtualWorld(4), sgd(mode="dsgd"), 3, {}),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", [3, 5])
@pytest.mark.parametrize("habit", ["plateau", "one cycle and ema", "fine-tuning"])
@pytest.mark.parametrize("path", ["messages", "synchronous in shared memory", "allreduce", "easgd", "graph"])
def test_it_resumes_bit_for_bit(path, habit, step, tmp_path):
    def attempt(*callbacks, **more):
        options = HABITS[habit]()
        options["callbacks"] = [*options.get("callbacks", ()), *callbacks]
        return learn(*(PATHS | OTHER_PATHS)[path](), **options, **more)

    whole = attempt()
    with pytest.raises(Preempted):
        attempt(Preempt(step), checkpoint=tmp_path)
    resumed = attempt(checkpoint=tmp_path, restore="auto")
    assert same_bits(resumed.state, whole.state)
    assert [entry["lr"] for entry in resumed.history["epochs"]] == [entry["lr"] for entry in whole.history["epochs"]]


class AfterEpoch(Callback):
    def __init__(self, change):
        self.change = change
        self.weights = []

    def on_epoch_end(self, epoch, logs):
        self.weights.append(self.manager.model[0].weight.detach().clone())
        self.change(self.manager)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("path", OTHER_PATHS)
def test_frozen_weights_are_not_moved_by_averaging(path):
    callback = AfterEpoch(lambda manager: manager.model[0].requires_grad_(False))
    learn(*OTHER_PATHS[path](), callbacks=[callback])
    assert torch.equal(callback.weights[0], callback.weights[-1])


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [{}, {"mode": "allreduce"}, {"mode": "sign"}, {"mode": "vote"}, {"mode": "gem", "optimizer": None}],
    ids=str,
)
@pytest.mark.parametrize("world", [VirtualWorld, on_one_host])
def test_only_rank_zero_computes_a_schedule_function(world, options):
    """It gives what the same schedule gives if every rank computes it."""
    step = Schedule.of("step", {"every": 0.5, "by": 0.5})
    calls = []

    def function(epoch):
        calls.append(epoch)
        return step.factor(epoch, EPOCHS)

    workers = 2 if options.get("mode") in ("allreduce", "sign", "vote") else 1
    runs = [
        learn(world(workers + 1), Algo(**{"optimizer": "sgd", **options}), workers, {}, schedule=schedule)
        for schedule in (step, function)
    ]
    assert same_bits(runs[0].state, runs[1].state)
    assert runs[0].last["lr"] == runs[1].last["lr"]


def test_schedule_plateau_is_that_of_torch():
    plateau = Schedule.of("plateau", {"by": 0.5, "patience": 0})
    data = Batches(batches(24))
    wrong = Batches([(X, (Y + 1) % (Y.max() + 1))])
    run = train_here(None, data, sgd(), network, epochs=EPOCHS, val=wrong, schedule=plateau)
    optimizer = torch.optim.SGD(network().parameters(), **SETTINGS)
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    for entry in run.history["epochs"]:
        assert entry["lr"] == optimizer.param_groups[0]["lr"]
        scheduler.step(entry["val_loss"])
    assert run.last["lr"] < SETTINGS["lr"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda manager: manager.model[0].weight.data.mul_(2), "changed '0.weight'"),
        (lambda manager: manager.model[1].eval(), "changed '1.training'"),
        (lambda manager: manager.model.append(nn.ReLU()), "changed '3'"),
        (lambda manager: setattr(manager, "lr", -1), "lr to -1.0"),
    ],
)
def test_other_changes_are_refused(change, message):
    with pytest.raises(TrainingError, match=message):
        learn(*PATHS["one process"](), callbacks=[AfterEpoch(change)])


def test_a_callback_may_predict():
    callback = AfterEpoch(lambda manager: manager.model.eval()(torch.as_tensor(X)))
    assert same_bits(learn(*PATHS["one process"](), callbacks=[callback]).state, learn(*PATHS["one process"]()).state)


def test_training_waits_for_a_batch_hook_unless_its_class_says_that_it_only_watches():
    class Indirect(WarmUp):
        def on_train_batch_end(self, batch, logs):
            super().on_train_batch_end(batch, logs)

    class Pretending(Indirect):
        changes_training = False

    with pytest.raises(TrainingError, match="set changes_training = True"):
        learn(*PATHS["allreduce"](), callbacks=[Pretending(), FineTune()])
    assert learn(*PATHS["allreduce"](), callbacks=[Indirect()]).last["lr"] == Plain(callbacks=[WarmUp()]).rates[-1]


def test_what_was_frozen_from_the_start_cannot_be_unfrozen():
    def partly_frozen():
        model = network()
        model[0].requires_grad_(False)
        return model

    callback = AfterEpoch(lambda manager: manager.model.requires_grad_(True))
    with pytest.raises(TrainingError, match="freeze it in on_train_begin"):
        train_here(None, Batches(batches(24)), sgd(), partly_frozen, callbacks=[callback])


class Keras(Callback):
    def on_train_batch_begin(self, batch, logs):
        raise AssertionError


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"callbacks": [Keras()]}, "on_train_batch_begin would never be called"),
        ({"scheduler": lambda optimizer: None}, "must return an lr_scheduler"),
        ({"scheduler": "cosine"}, "must be a function of the optimizer"),
        ({"scheduler_interval": "step"}, "no effect without a scheduler"),
        ({"schedule": "plateau", "scheduler_interval": "step"}, "stepped by epoch"),
        ({"ema": 1.0}, "--ema"),
    ],
)
def test_what_cannot_work_is_refused_before_training(options, message):
    with pytest.raises(OptionsError, match=message):
        learn(*PATHS["allreduce"](), **options)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("lost", [1, 2])
@pytest.mark.parametrize("options", [{"synchronous": True}, {"mode": "allreduce"}], ids=str)
def test_workers_follow_after_another_is_lost(options, lost):
    callback = AfterEpoch(lambda manager: setattr(manager, "lr", 0.0 if len(callback.weights) > 1 else 0.01))
    world = VirtualWorld(4, faults=[Fault(lost, 4, FaultKind.DIE)])
    run = learn(world, sgd(**options), 3, {}, callbacks=[callback], on_worker_loss="continue")
    assert len(run.history["lost"]) == 1
    assert not torch.equal(callback.weights[0], callback.weights[1])
    assert torch.equal(callback.weights[1], callback.weights[-1])


def test_each_group_of_a_users_optimizer_has_its_own_rate():
    def make_optimizer(model):
        return torch.optim.NAdam([{"params": model[2].parameters()}, {"params": model[0].parameters(), "lr": 0.02}])

    def make_scheduler(optimizer):
        return lr_scheduler.OneCycleLR(optimizer, [0.1, 0.01], total_steps=EPOCHS * STEPS)

    options = {"scheduler": make_scheduler, "scheduler_interval": "step"}
    run = learn(VirtualWorld(3), Algo(make_optimizer, mode="allreduce"), 2, {}, callbacks=[FineTune()], **options)
    plain = Plain(callbacks=[FineTune()], make_optimizer=make_optimizer, **options)
    torch.testing.assert_close(run.state, dict(plain.model.state_dict()), atol=1e-5, rtol=0)


def ending_with(factor, epochs=EPOCHS):
    return {"scheduler": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda n: 0.5**n if n < epochs else factor)}


def linear_cycle(optimizer):
    return lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=EPOCHS * STEPS, anneal_strategy="linear")


LINEAR_CYCLE = {"scheduler": linear_cycle, "scheduler_interval": "step"}


@pytest.mark.parametrize(
    ("path", "habit"),
    [
        ("allreduce", LINEAR_CYCLE),
        ("shared memory", LINEAR_CYCLE),
        ("synchronous", ending_with((-0.1) ** 0.9)),
        ("local", ending_with(float("nan")) | {"callbacks": [FineTune()]}),
    ],
)
def test_the_rate_after_the_last_step_is_not_checked(path, habit, tmp_path):
    plain = Plain(**habit)
    run = learn(*PATHS[path](), **habit, checkpoint=tmp_path)
    assert [entry["lr"] for entry in run.history["epochs"]] == plain.rates
    torch.testing.assert_close(run.state, plain.model.state_dict())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", ["allreduce", "shared memory"])
def test_a_bad_rate_is_refused_only_if_the_training_goes_on(path, tmp_path):
    def train(epochs, **options):
        world, algo, workers, _ = PATHS[path]()
        data = Batches(batches(24 // workers))
        return train_here(world, data, algo, network, epochs=epochs, **ending_with(-1.0, epochs=1), **options)

    stopped = train(2, callbacks=[AfterEpoch(lambda manager: manager.stop("enough"))])
    assert same_bits(train(1, checkpoint=tmp_path / "old").state, stopped.state)
    for options in ({"checkpoint": tmp_path / "new"}, {"checkpoint": tmp_path / "old", "restore": "auto"}):
        with pytest.raises(TrainingError, match=r"lr to -0\.1: only numbers"):
            train(2, checkpoint_interval=1, **options)
    assert not list(tmp_path.glob("new/0*"))


def test_a_function_is_checked_until_the_last_step():
    run = learn(*PATHS["allreduce"](), schedule=lambda epoch: 1.0 if epoch < 3.7 else -1.0)
    torch.testing.assert_close(run.state, Plain().model.state_dict())
    with pytest.raises(OptionsError, match="multiplied by -1"):
        learn(*PATHS["allreduce"](), schedule=lambda epoch: 1.0 if epoch < 3.6 else -1.0)
