"""DANA against the equations of its paper, and with one worker against torch's SGD with Nesterov's momentum."""

import copy
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import SGD

import nnlo
from nnlo import Algo
from nnlo.algos import InitContext, Update, UpdateInfo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.tensors.flat import Layout
from tests.support.jobs import on_one_host

RATE = 0.05
MOMENTUM = 0.9
DECAY = 0.01
BATCH = 4
WORLDS = pytest.mark.parametrize("world", [VirtualWorld, on_one_host], ids=["messages", "shared"])


def samples(count=48):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(count, 3, generator=generator, dtype=torch.float64)
    return x, x @ torch.randn(3, 2, generator=generator, dtype=torch.float64)


def loader(data=None, batch=BATCH):
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*(data or samples())), batch)


def fit(model, world, data=None, **options):
    options = {"mode": "dana", "loss": "mse", "epochs": 2, "verbose": False, **options}
    return nnlo.fit(model, loader(data), comm=world, **options)


# The equations.


class Paper:
    """DANA-Zero, of which the slim form is a change of variables: here the master has theta and all momenta."""

    def __init__(self, theta, workers):
        self.theta = theta.copy()
        self.momenta = np.zeros((workers, len(theta)))
        self.held = [theta.copy() for _ in range(workers)]

    @property
    def ahead(self):
        return self.theta - RATE * MOMENTUM * self.momenta.sum(0)

    def exchange(self, worker, gradient):
        self.momenta[worker] = MOMENTUM * self.momenta[worker] + gradient + DECAY * self.held[worker]
        self.theta = self.theta - RATE * self.momenta[worker]
        self.held[worker] = self.ahead


class Ranks:
    """The algorithm by itself, on four weights."""

    def __init__(self, workers, dtype=torch.float64):
        algo = Algo("sgd", mode="dana", lr=RATE, momentum=MOMENTUM, weight_decay=DECAY)
        layout = Layout.of(nn.Linear(3, 1, dtype=dtype))
        self.algorithm = algo.algorithm
        self.w = torch.linspace(-1, 2, 4, dtype=dtype)
        self.master = self.algorithm.init_master(self.w, InitContext(0, workers, layout, optimizer=algo.optimizer))
        self.workers = []
        for index in range(workers):
            x, memory = self.w.clone(), torch.zeros_like(self.w)
            state = self.algorithm.init(x, memory, InitContext(1 + index, workers, layout, optimizer=algo.optimizer))
            self.workers.append((x, memory, state))

    def exchange(self, worker, gradient):
        """Returns whether the update was finite."""
        x, memory, state = self.workers[worker]
        self.algorithm.local(x, memory.copy_(gradient), 1, state)
        update = Update(self.algorithm.send(x, state), UpdateInfo(worker, 0, 0, 1))
        if not update.vector.isfinite().all():
            self.algorithm.dropped(x, state)
            self.algorithm.start(x, self.w, state)
            return False
        merged = self.algorithm.merge([update], self.w, self.master)
        self.algorithm.receive(x, self.algorithm.step(self.w, merged, [update.lineage], self.master), state)
        return True


@pytest.mark.parametrize("workers", [1, 3, 6])
def test_in_any_order_of_workers_the_centre_is_the_papers_point_ahead(workers):
    rng = np.random.default_rng(workers)
    ranks = Ranks(workers)
    paper = Paper(ranks.w.numpy(), workers)
    for worker in rng.integers(workers, size=60):
        target = rng.normal(size=4)
        paper.exchange(worker, np.tanh(paper.held[worker] - target))
        ranks.exchange(worker, torch.tanh(ranks.workers[worker][0] - torch.from_numpy(target)))
        np.testing.assert_allclose(ranks.w, paper.ahead, rtol=0, atol=1e-12)


def test_a_momentum_that_overflows_starts_anew():
    ranks, fresh = Ranks(1, torch.float32), Ranks(1, torch.float32)
    assert ranks.exchange(0, torch.full((4,), 1.5e38))
    assert not ranks.exchange(0, torch.full((4,), 3e38))
    for each in (ranks, fresh):
        each.workers[0][0].copy_(each.w.fill_(1.0))
        assert each.exchange(0, torch.ones(4))
    assert torch.equal(ranks.w, fresh.w)


@pytest.mark.parametrize("servers", [1, 2])
def test_a_training_of_three_workers_follows_the_paper(servers):
    """Equal workers take turns. All batches are alike, so it does not matter who gets which."""
    x, y = samples(BATCH)
    model = nn.Linear(3, 2, dtype=torch.float64)
    paper = Paper(nn.utils.parameters_to_vector(model.parameters()).detach().numpy(), 3)
    for turn in range(12):
        held = paper.held[turn % 3]
        error = (x.numpy() @ held[:6].reshape(2, 3).T + held[6:] - y.numpy()) * 2 / y.numel()
        paper.exchange(turn % 3, np.concatenate([(error.T @ x.numpy()).ravel(), error.sum(0)]))
    optimizer = SGD(model.parameters(), RATE, MOMENTUM, weight_decay=DECAY)
    ranks = VirtualWorld(3 + servers, costs=Costs(compute=1.0))
    fit(model, ranks, (x.repeat(12, 1), y.repeat(12, 1)), optimizer=optimizer, epochs=1, n_servers=servers)
    np.testing.assert_allclose(nn.utils.parameters_to_vector(model.parameters()).detach(), paper.ahead, atol=1e-12)


def test_workers_that_step_in_shared_memory_follow_the_paper():
    """They do not take turns, so a hook notes who steps, from which weights, and with which gradient."""
    steps = []

    def note(optimizer, *_):
        (weight,) = optimizer.param_groups[0]["params"]
        steps.append((optimizer, weight.detach().flatten().numpy().copy(), weight.grad.flatten().numpy().copy()))

    model = nn.Linear(3, 2, bias=False, dtype=torch.float64)
    paper = Paper(model.weight.detach().flatten().numpy(), 3)
    optimizer = SGD(model.parameters(), RATE, MOMENTUM, weight_decay=DECAY)
    optimizer.register_step_pre_hook(note)
    fit(model, on_one_host(4, costs=Costs(compute=1.0, jitter=0.5)), optimizer=optimizer)
    assert len(steps) == 24
    workers = {}
    centres = [paper.ahead]
    for stepper, weights, gradient in steps:
        worker = workers.setdefault(stepper, len(workers))
        assert any(np.allclose(weights, centre, rtol=0, atol=1e-12) for centre in centres)
        paper.held[worker] = weights
        paper.exchange(worker, gradient)
        centres.append(paper.ahead)
    assert len(workers) == 3
    np.testing.assert_allclose(model.weight.detach().flatten(), paper.ahead, atol=1e-12)


# One worker.


class Net(nn.Module):
    """It has statistics, a frozen parameter, one that is never used, and one that only some batches use."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.first = nn.Linear(3, 5)
        self.norm = nn.BatchNorm1d(5)
        self.last = nn.Linear(5, 2)
        self.rare = nn.Parameter(torch.ones(2))
        self.unused = nn.Parameter(torch.ones(2))
        self.first.bias.requires_grad = False
        self.double()

    def forward(self, x):
        output = self.last(self.norm(self.first(x)).tanh())
        return output * self.rare if x[0, 0] > 0 else output


def grouped(model, **settings):
    others = [parameter for name, parameter in model.named_parameters() if not name.startswith(("last", "norm"))]
    groups = [
        {"params": others},
        {"params": model.last.parameters(), "lr": 0.02, "momentum": 0.5, "weight_decay": 0.0},
        {"params": model.norm.parameters(), "momentum": 0.0},
    ]
    return SGD(groups, RATE, MOMENTUM, weight_decay=DECAY, **settings)


def nesterov(model, **settings):
    return SGD(model.parameters(), **{"lr": RATE, "momentum": MOMENTUM, "nesterov": True, **settings})


def train_plainly(model, optimizer, batches=None, each_step=None, each_epoch=None, clip=None):
    for _ in range(2):
        for x, y in batches or loader():
            optimizer.zero_grad()
            functional.mse_loss(model(x), y).backward()
            if clip:
                clip(model.parameters())
            optimizer.step()
            if each_step:
                each_step()
        if each_epoch:
            each_epoch()


def assert_close(model, expected):
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=1e-10, atol=1e-12)


@pytest.mark.sampled(7)
@WORLDS
@pytest.mark.parametrize(
    ("options", "settings", "clip"),
    [
        ({}, {"lr": 0.01}, None),
        ({"optimizer": "sgd", "lr": RATE, "momentum": MOMENTUM, "weight_decay": DECAY}, {"weight_decay": DECAY}, None),
        ({"optimizer": "nesterov", "lr": RATE, "fused": False}, {}, None),
        ({"optimizer": "sgd", "lr": RATE}, {"momentum": 0.0, "nesterov": False}, None),
        (
            {"optimizer": lambda model: SGD(model.parameters(), 1e-3, 0.9, maximize=True)},
            {"lr": 1e-3, "maximize": True},
            None,
        ),
        ({"lr": RATE, "clip_norm": 0.5}, {}, lambda parameters: nn.utils.clip_grad_norm_(parameters, 0.5)),
        ({"lr": RATE, "clip_value": 0.1}, {}, lambda parameters: nn.utils.clip_grad_value_(parameters, 0.1)),
    ],
    ids=["default", "decay", "nesterov", "no momentum", "maximize", "clip_norm", "clip_value"],
)
def test_one_worker_takes_torchs_nesterov_steps(world, options, settings, clip):
    model, expected = Net(), Net()
    train_plainly(expected, nesterov(expected, **settings), clip=clip)
    fit(model, world(2), **options)
    assert_close(model, expected)


@pytest.mark.parametrize(("world", "servers"), [(VirtualWorld, 1), (on_one_host, 1), (VirtualWorld, 2)])
@pytest.mark.parametrize("interval", ["epoch", "step"])
def test_an_object_keeps_its_groups_and_schedule_and_gets_the_momentum(world, servers, interval):
    def prepare(**settings):
        model = Net()
        optimizer = grouped(model, **settings)
        return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)

    expected, plain, schedule = prepare(nesterov=True)
    train_plainly(expected, plain, **{f"each_{interval}": schedule.step})
    model, optimizer, scheduler = prepare()
    options = {"scheduler": scheduler, "scheduler_interval": interval, "n_servers": servers}
    history = fit(model, world(1 + servers), optimizer=optimizer, **options)
    assert_close(model, expected)
    torch.testing.assert_close(optimizer.state_dict()["state"], plain.state_dict()["state"])
    assert [group["lr"] for group in optimizer.param_groups] == pytest.approx(schedule.get_last_lr())
    assert not any(group["nesterov"] for group in optimizer.param_groups)
    assert history["epochs"][-1]["lr"] == pytest.approx(schedule.get_last_lr()[0] / 0.9)


@WORLDS
def test_a_named_schedule_is_followed_as_in_downpour(world):
    model, expected = Net(), Net()
    options = {"lr": RATE, "schedule": "cosine", "warmup": 0.5}
    history = fit(model, world(2), **options)
    other = fit(expected, world(2), mode="downpour", optimizer="nesterov", **options)
    assert_close(model, expected)
    assert [entry["lr"] for entry in history["epochs"]] == [entry["lr"] for entry in other["epochs"]]


@WORLDS
def test_sync_every_accumulates_gradients(world):
    model = nn.Linear(3, 2, dtype=torch.float64)
    expected = copy.deepcopy(model)
    train_plainly(expected, nesterov(expected), loader(batch=3 * BATCH))
    fit(model, world(2), lr=RATE, sync_every=3)
    assert_close(model, expected)


@WORLDS
@pytest.mark.parametrize("options", [{"lr": RATE}, {"optimizer": nesterov}], ids=["name", "function"])
def test_a_gradient_that_is_not_finite_leaves_the_momentum_alone(world, options):
    x, y = samples()
    y[5 * BATCH] = math.inf
    model = nn.Linear(3, 2, dtype=torch.float64)
    expected = copy.deepcopy(model)
    train_plainly(expected, nesterov(expected), [batch for batch in loader((x, y)) if batch[1].isfinite().all()])
    history = fit(model, world(2), (x, y), **options)
    assert [entry["refused"] for entry in history["epochs"]] == [1, 1]
    assert_close(model, expected)


@WORLDS
def test_a_layer_that_a_callback_freezes_stops_despite_its_momentum(world):
    class Freeze(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            self.manager.model.last.requires_grad_(False)

    model, expected = Net(), Net()
    train_plainly(expected, nesterov(expected), each_epoch=lambda: expected.last.requires_grad_(False))
    fit(model, world(2), lr=RATE, callbacks=[Freeze()])
    assert_close(model, expected)


@WORLDS
def test_what_forward_changes_in_a_parameter_is_kept(world):
    model = nn.Embedding(6, 2, max_norm=0.7, dtype=torch.float64)
    expected = copy.deepcopy(model)
    data = torch.arange(48) % 6, samples()[1]
    train_plainly(expected, nesterov(expected), loader(data))
    fit(model, world(2), data, lr=RATE)
    assert_close(model, expected)


# Workers that come and go.


def measure_loss(model):
    x, y = samples()
    return functional.mse_loss(model(x), y).item()


@pytest.mark.sampled(1)
@WORLDS
@pytest.mark.parametrize(("before", "after"), [(3, 1), (3, 3), (2, 5)])
def test_it_resumes_on_any_number_of_workers(world, before, after, tmp_path):
    model = nn.Linear(3, 2, dtype=torch.float64)
    fit(model, world(1 + before), checkpoint=tmp_path)
    model = nn.Linear(3, 2, dtype=torch.float64)
    history = fit(model, world(1 + after), restore=tmp_path, epochs=30)
    assert [entry["samples"] for entry in history["epochs"]] == [48 * epoch for epoch in range(1, 31)]
    assert measure_loss(model) < 1e-4


@pytest.mark.parametrize(("first", "second"), [(1, 1), (1, 2), (2, 1)])
def test_an_object_resumes_exactly_on_any_number_of_servers(first, second, tmp_path):
    expected = Net()
    train_plainly(expected, grouped(expected, nesterov=True))
    for epochs, servers in enumerate((first, second), 1):
        model = Net()
        options = {"checkpoint": tmp_path, "restore": "auto", "epochs": epochs, "n_servers": servers}
        fit(model, VirtualWorld(1 + servers), optimizer=grouped(model), **options)
    assert_close(model, expected)


@pytest.mark.parametrize(("ranks", "masters"), [(4, 1), (7, 3)])
def test_the_others_go_on_without_a_lost_worker(ranks, masters):
    model = nn.Linear(3, 2, dtype=torch.float64)
    world = VirtualWorld(ranks, costs=Costs(compute=1e-3), faults=[Fault(2, 3, FaultKind.DIE)])
    history = fit(model, world, epochs=20, n_masters=masters)
    assert [lost["rank"] for lost in history["lost"]] == [2]
    assert history["epochs"][-1]["samples"] == 20 * 48
    assert measure_loss(model) < 1e-4


# What is refused.


class OwnSGD(SGD):
    """Its steps might be any."""


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"optimizer": "adam"}, "works only with torch.optim.SGD"),
        ({"optimizer": "rmsprop", "momentum": 0.9}, "works only with torch.optim.SGD"),
        ({"optimizer": "lbfgs"}, "works only with torch.optim.SGD"),
        ({"optimizer": OwnSGD}, "works only with torch.optim.SGD"),
        ({"optimizer": lambda model: torch.optim.AdamW(model.parameters())}, "works only with torch.optim.SGD"),
        ({"optimizer_params": {"dampening": 0.1}}, "no dampening"),
        ({"optimizer": lambda model: grouped(model, dampening=0.1)}, "no dampening"),
        ({"compress": "fp16"}, "compress.* is not read by"),
        ({"synchronous": True}, "synchronous.* is not read by"),
        ({"n_servers": 2, "clip_norm": 1.0}, "n_servers.* does not go with .*clip_norm"),
    ],
)
def test_what_it_cannot_use_is_refused_in_one_line(options, words):
    with pytest.raises(OptionsError, match=words) as refusal:
        fit(Net(), VirtualWorld(4), **options)
    assert "\n" not in str(refusal.value)


def test_scale_auto_is_said_to_have_no_effect():
    (warning,) = fit(Net(), VirtualWorld(4), scale="auto")["warnings"]
    assert "has no effect with mode='dana'" in warning
