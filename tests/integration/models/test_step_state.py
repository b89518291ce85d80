"""What a step changes beside the weights is as in a plain loop: after probes, repetitions, skips and resumes."""

import copy
import itertools
import random
import time
from collections import deque

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from tests.support import step_state as table

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :2] * X[:, 2:]


@pytest.mark.sampled(6)
@pytest.mark.parametrize("kind", table.KINDS)
@pytest.mark.parametrize("cause", table.ON_ONE_RANK)
def test_one_rank_gives_the_model_of_a_plain_loop(cause, kind, tmp_path):
    table.check(cause, kind, tmp_path)


def network(layer=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), layer(), nn.Tanh(), nn.Linear(4, 2)).double()


def mse(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def loader(samples=48, x=X):
    return DataLoader(TensorDataset(x[:samples], Y[:samples]), 12)


def fit(model, step=mse, ranks=3, data=None, **options):
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 4, "verbose": False, **options}
    comm = VirtualWorld(ranks) if ranks > 1 else None
    return nnlo.fit(model, data or loader(), step=step, comm=comm, **options)


def train_plainly(model, step=mse, data=None):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(4):
        for batch in data or loader():
            optimizer.zero_grad()
            step(model, batch).backward()
            optimizer.step()
    return model


def assert_same(model, expected):
    torch.testing.assert_close(dict(model.named_parameters()), dict(expected.named_parameters()), rtol=0, atol=1e-10)


def is_whole(history):
    return any("each batch whole" in text for text in history.get("warnings", []))


def test_a_probe_leaves_a_dict_alone_that_changes_its_keys():
    class Registry(dict):
        """As that of transformers."""

        def __setitem__(self, key, value):
            super().__setitem__(type(key).__name__, value)

    factors = Registry()
    factors[network()] = 2

    def step(model, batch):
        return mse(model, batch) * factors.get("Sequential", 1)

    model = network()
    fit(model, step, ranks=1)
    assert factors == {"Sequential": 2}
    assert_same(model, train_plainly(network(), step))


# Skipped steps.


class Statistics(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.register_buffer("passes", torch.tensor(0))
        self.register_buffer("has_seen_nan", torch.tensor(False))
        self.log = torch.zeros(4, dtype=torch.float64)

    def forward(self, x):
        if self.training:
            self.passes = self.passes + 1
            self.has_seen_nan |= x.isnan().any()
            self.log += x.detach().mean(0)
        return self.norm(x)


@pytest.mark.parametrize("options", [{"ranks": 1}, {"ranks": 3}, {"ranks": 2, "mode": "downpour"}], ids=str)
def test_a_skipped_step_leaves_no_trace_and_counts_once(options):
    x = X.clone()
    x[-12, 0] = torch.nan
    model = network(Statistics)
    history = fit(model, data=loader(x=x), epochs=1, shuffle=False, **options)
    layer = model[1]
    assert (int(layer.passes), int(layer.norm.num_batches_tracked), bool(layer.has_seen_nan)) == (3, 3, False)
    assert layer.log.isfinite().all()
    assert (history["epochs"][0]["refused"], history["epochs"][0]["refused_samples"]) == (1, 12)


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_run_in_which_every_step_is_skipped_fails(ranks):
    with pytest.raises(TrainingError, match="every step was skipped"):
        fit(network(), ranks=ranks, data=loader(x=X * torch.nan), epochs=1)


# Checkpoints.


def make_teacher_step(model):
    teacher = copy.deepcopy(model).requires_grad_(False).eval()

    def step(model, batch):
        if model.training:
            for own, student in zip(teacher.parameters(), model.parameters(), strict=True):
                own.data.lerp_(student.data, 0.2)
        return mse(model, batch) + F.mse_loss(model(batch[0]), teacher(batch[0]))

    return step, teacher


def make_target_step(model):
    """Its network first changes long after the probes."""
    target = copy.deepcopy(model).requires_grad_(False).eval()
    state = {"steps": 0, "name": "target"}

    def step(model, batch):
        state["steps"] += model.training
        if model.training and state["steps"] % 7 == 0:
            target.load_state_dict(model.state_dict())
        return mse(model, batch) + F.mse_loss(model(batch[0]), target(batch[0]))

    return step, target


@pytest.mark.sampled(2)
@pytest.mark.parametrize("make_step", [make_teacher_step, make_target_step])
@pytest.mark.parametrize(("before", "after"), [(1, 1), (2, 2), (1, 2)])
def test_rank_0_validates_and_returns_with_the_teacher_also_after_a_resume(make_step, before, after, tmp_path):
    expected = network()
    plain_step, plain_teacher = make_step(expected)
    train_plainly(expected, plain_step)
    for epochs, ranks in ((2, before), (4, after), (4, after)):  # the last run is a finished one
        model = network()
        step, teacher = make_step(model)
        history = fit(model, step, ranks, val_data=loader(12), epochs=epochs, checkpoint=tmp_path, restore="auto")
    assert_same(model, expected)
    assert_same(teacher, plain_teacher)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(plain_step(expected.eval(), (X[:12], Y[:12])).item())


def make_noise_step(draw):
    return lambda model, batch: mse(model, batch) * (0.5 + draw.random())


def make_default_step():
    def step(model, batch, calls=[0]):  # noqa: B006
        calls[0] += 1
        return mse(model, batch) * calls[0] / 10

    return step


def make_class_step():
    class Schedule:
        steps = 0

        @classmethod
        def tick(cls):
            cls.steps += 1
            return cls.steps

    return lambda model, batch: mse(model, batch) * Schedule.tick() / 10


def make_reversal_step():
    """Only the gradient depends on the count."""
    calls = 0

    def step(model, batch):
        nonlocal calls
        calls += 1
        hidden = model[0](batch[0])
        hidden.register_hook(lambda gradient, factor=calls / 10: gradient * factor)
        return F.mse_loss(model[1:](hidden), batch[1])

    return step


def make_window_step():
    recent = deque(maxlen=5)

    def step(model, batch):
        loss = mse(model, batch)
        recent.append(loss.item())
        return loss / np.mean(recent)

    return step


def make_average_step():
    average = 1.0

    def step(model, batch):
        nonlocal average
        loss = mse(model, batch)
        average = 0.9 * average + 0.1 * loss.item()
        return loss / average

    return step


STEPS = {
    "random": lambda: make_noise_step(random.Random(0)),
    "Generator": lambda: make_noise_step(np.random.default_rng(0)),
    "RandomState": lambda: make_noise_step(np.random.RandomState(0)),
    "default": make_default_step,
    "class": make_class_step,
    "reversal": make_reversal_step,
    "window": make_window_step,
    "average": make_average_step,
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("name", STEPS)
def test_a_resume_restores_what_the_loss_depends_on(name, ranks, tmp_path):
    for epochs in (2, 4):
        model = network()
        history = fit(model, STEPS[name](), ranks, epochs=epochs, checkpoint=tmp_path, restore="auto")
    assert_same(model, train_plainly(network(), STEPS[name]()))
    assert is_whole(history) == (ranks == 3 and name in ("window", "average"))


class Hooking(nn.Sequential):
    """Installs a hook at its first call, as the models of transformers do."""

    is_hooked = False

    def __init__(self):
        super().__init__(nn.Identity())

    def forward(self, x):
        if not self.is_hooked:
            self[0].register_forward_hook(lambda layer, inputs, output: 2 * output)
            self.is_hooked = True
        return super().forward(x)


class Initialising(nn.Linear):
    """Takes its bias from the first batch."""

    is_ready = False

    def __init__(self):
        super().__init__(4, 4)

    def forward(self, x):
        if not self.is_ready:
            self.bias.data.copy_(-x.detach().mean(0))
            self.is_ready = True
        return super().forward(x)


@pytest.mark.parametrize("layer", [Hooking, Initialising])
def test_a_flag_is_restored_only_with_what_it_stands_for(layer, tmp_path):
    unbroken = network(layer)
    fit(unbroken, ranks=1)
    for epochs in (2, 4):
        model = network(layer)
        fit(model, ranks=1, epochs=epochs, checkpoint=tmp_path, restore="auto")
    assert_same(model, unbroken)


def test_a_resume_leaves_logs_timers_and_indices_alone(tmp_path):
    def train(epochs):
        state = {"is_open": False, "index": 0, "last": 0.0, "losses": []}

        def step(model, batch):
            loss = mse(model, batch)
            state["is_open"], state["last"] = True, time.perf_counter()
            state["losses"].append(loss.item())
            if state["index"] % 2 == 0:
                state["newest"] = state["losses"][state["index"]]
            state["index"] += 1
            return loss

        history = fit(network(), step, 1, epochs=epochs, checkpoint=tmp_path, restore="auto")
        assert history.get("warnings", []) == []
        return state["index"], len(state["losses"])

    assert [train(1), train(3)] == [(4, 4), (8, 8)]


def test_the_probes_do_not_count_a_step_up_to_what_it_waits_for(tmp_path):
    calls = 0

    def step(model, batch):
        nonlocal calls
        calls += 1
        if calls == 3:
            with open(tmp_path / "log", "a") as file:
                print(nnlo.get_worker_info() is not None, file=file)
        return mse(model, batch)

    fit(network(), step, ranks=1)
    assert (tmp_path / "log").read_text().split() == ["True"]


def test_the_probes_do_not_move_a_deadline():
    deadline = 0.0

    def step(model, batch):
        nonlocal deadline
        time.sleep(min(5.0, max(0.0, deadline - time.monotonic())))
        if deadline > time.monotonic():
            pytest.fail("the step would sleep for hours")
        deadline = time.monotonic() + 0.001
        return mse(model, batch)

    model = network()
    fit(model, step)
    assert_same(model, train_plainly(network()))


def test_a_resume_names_a_variable_that_it_cannot_restore(tmp_path):
    fit(network(), make_average_step(), 1, epochs=1, checkpoint=tmp_path)
    warnings = fit(network(), make_reversal_step(), 1, restore=tmp_path)["warnings"]
    assert warnings[0].startswith("restore: the loss depends on 'step.average', which cannot be restored")


def test_a_resume_names_an_iterator(tmp_path):
    def train(epochs):
        count = itertools.count(1)
        options = {"epochs": epochs, "checkpoint": tmp_path, "restore": "auto"}
        return fit(network(), lambda model, batch: mse(model, batch) / next(count), 1, **options)

    assert "warnings" not in train(1)
    assert "the iterator step.count cannot be restored" in train(2)["warnings"][0]


# What nothing reads.


class Logs(nn.Module):
    def __init__(self):
        super().__init__()
        self.average, self.peak = torch.zeros(4, dtype=torch.float64), torch.zeros((), dtype=torch.float64)
        self.histogram, self.running, self.steps = torch.zeros(5, dtype=torch.float64), 0.0, 0

    def forward(self, x):
        seen = x.detach()
        self.average = 0.9 * self.average + 0.1 * seen.mean(0)
        self.peak = torch.maximum(self.peak, seen.max())
        self.histogram += seen.histc(5, -2, 2)
        self.running = 0.9 * self.running + 0.1 * seen.mean().item()
        self.steps += 1
        if self.steps % 100 == 0:
            self.histogram.zero_()
        return x


class LoggingLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("worst", torch.zeros((), dtype=torch.float64))

    def forward(self, output, labels):
        errors = (output - labels).square()
        self.worst.copy_(torch.maximum(self.worst, errors.detach().max()))
        return errors.mean()


def test_what_is_kept_for_a_log_leaves_the_batches_divided():
    model, criterion = network(Logs), LoggingLoss()
    assert not is_whole(fit(model, lambda model, batch: criterion(model(batch[0]), batch[1])))
    assert_same(model, train_plainly(network()))


class Refreshed(nn.Module):
    """Takes its scale from a moving average now and then."""

    def __init__(self):
        super().__init__()
        self.average, self.scale, self.steps = torch.ones(4, dtype=torch.float64), 1.0, 0

    def forward(self, x):
        self.steps += self.training
        if self.training and self.steps % 7 == 0:
            self.scale = self.average.mean().item()
        if self.training:
            self.average = 0.5 * self.average + 0.5 * x.detach().abs().amax(0)
        return x / self.scale


def test_an_average_that_is_read_now_and_then_is_state():
    model = network(Refreshed)
    assert is_whole(fit(model))
    assert_same(model, train_plainly(network(Refreshed)))


class ReadLater(nn.Module):
    def __init__(self):
        super().__init__()
        self.average = torch.ones(4, dtype=torch.float64)
        self.read_step = lambda: nnlo.get_worker_info().step if nnlo.get_worker_info() else 0

    def forward(self, x):
        if self.training:
            self.average = 0.9 * self.average + 0.1 * x.detach().abs().mean(0)
        return x / self.average if self.training and self.read_step() >= self.first_step else x


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_step", [2, 14])
def test_a_log_that_is_read_later_ends_the_run_with_a_line_that_cures_it(first_step):
    def build():
        model = network(ReadLater)
        model[1].first_step = first_step
        return model

    with pytest.raises(TrainingError, match=r"read '1.average'.* changing_state = \[\"average\"\]"):
        fit(build())
    model, expected = build(), build()
    model[1].changing_state = ["average"]
    fit(model)
    expected[1].read_step = itertools.count().__next__
    assert_same(model, train_plainly(expected))


class Meter:
    def __init__(self):
        self.average = torch.ones(4, dtype=torch.float64)


class ReadsItsMeterLater(nn.Module):
    def __init__(self):
        super().__init__()
        self.meter = Meter()

    def forward(self, x):
        self.meter.average = 0.9 * self.meter.average + 0.1 * x.detach().abs().mean(0)
        info = nnlo.get_worker_info()
        return x / self.meter.average if info and info.step >= 2 else x


def test_the_line_for_an_attribute_within_an_object_has_its_whole_path():
    with pytest.raises(TrainingError, match=r'changing_state = \["meter\.average"\]'):
        fit(network(ReadsItsMeterLater))
    model = network(ReadsItsMeterLater)
    model[1].changing_state = ["meter.average"]
    assert is_whole(fit(model))


# The rows of a batch.


class Carrier(nn.Module):
    hidden = None

    def forward(self, x):
        if self.hidden is not None and len(self.hidden) == len(x):
            x = x + 0.5 * self.hidden
        self.hidden = x.detach()
        return x


class CarrierInBuffer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("rows", None, persistent=False)

    def forward(self, x):
        x = x if self.rows is None or len(self.rows) != len(x) else x + 0.5 * self.rows
        self.rows = x.detach()
        return x


class Bank(nn.Module):
    """Compares each row with all rows of the last batch."""

    last = None

    def forward(self, x):
        last, self.last = self.last, x.detach()
        return x if last is None else x + torch.cdist(x, last).mean(1, keepdim=True)


class Positions(nn.Module):
    """Caches a constant for each size of a batch."""

    ones = torch.ones(0, 1)

    def forward(self, x):
        if len(self.ones) != len(x):
            self.ones = x.new_ones(len(x), 1)
        return x + self.ones


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("layer", "samples", "needs_whole"),
    [(Carrier, 48, False), (Carrier, 47, True), (CarrierInBuffer, 48, False), (Bank, 48, True), (Positions, 47, False)],
)
def test_rows_of_earlier_batches_give_the_result_of_one_process(layer, samples, needs_whole, tmp_path):
    for epochs in (2, 4):
        model = network(layer)
        history = fit(model, data=loader(samples), epochs=epochs, checkpoint=tmp_path, restore="auto")
    assert_same(model, train_plainly(network(layer), data=loader(samples)))
    assert is_whole(history) == needs_whole


def test_a_resume_on_other_ranks_says_that_the_rows_begin_anew(tmp_path):
    fit(network(Carrier), epochs=1, checkpoint=tmp_path)
    assert "'1.hidden', which cannot be restored" in fit(network(Carrier), ranks=4, restore=tmp_path)["warnings"][0]


# Freezing.


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize(("first_step", "error"), [(1, OptionsError), (6, TrainingError)])
def test_a_step_that_unfreezes_a_layer_is_refused(first_step, error, ranks):
    model = network()
    model[0].requires_grad_(False)
    model.steps = 0

    def step(model, batch):
        model.steps += 1
        model[0].requires_grad_(model.steps >= first_step)
        return mse(model, batch)

    with pytest.raises(error, match=r"the step has unfrozen '0\.weight'"):
        fit(model, step, ranks)


def test_a_checkpoint_resumes_whose_layout_lacks_a_layer_that_the_first_step_freezes(tmp_path):
    """Up to 0.16.0, the probe left such a layer frozen, as if it had been built so."""

    def step(model, batch):
        model[0].requires_grad_(False)
        return mse(model, batch)

    earlier, model = network(), network()
    earlier[0].requires_grad_(False)
    fit(earlier, step, 1, epochs=2, checkpoint=tmp_path)
    fit(model, step, 3, restore=tmp_path)
    assert_same(model, train_plainly(network(), step))
