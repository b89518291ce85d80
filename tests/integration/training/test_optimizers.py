"""Any optimizer, and parameters without a gradient, against a plain torch loop."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn import functional

from nnlo import Algo, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.optim.flat_optimizer import share_state
from tests.support.driving import prepare_folder, run_driver
from tests.support.jobs import Batches, Built, cut, labelled, on_one_host, same_bits, train_here
from tests.support.versions import TORCH_MUON, needs_muon

X, Y = labelled(24)
SINGLE = cut(X, Y, [4] * 6)
HALVES = cut(X, Y, [2] * 12)


class Experts(nn.Module):
    """A batch uses some of the experts, `spare` never has a gradient, and that of `gain` is always 0."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.gate = nn.Linear(8, 6, bias=False)
        self.spare = nn.Linear(8, 4, bias=False)
        self.experts = nn.ModuleList(nn.Linear(8, 4, bias=False) for _ in range(6))
        self.gain = nn.Parameter(torch.ones(1, 1))

    def forward(self, x):
        share, chosen = self.gate(x).softmax(1).max(1)
        out = x.new_zeros(len(x), 4)
        for number, expert in enumerate(self.experts):
            if (mine := chosen == number).any():
                out[mine] = expert(x[mine]) * share[mine, None]
        return out + self.gain * -0.0


class Own(torch.optim.Optimizer):
    """Depends on shapes, and keeps state for parameters, in its groups and in an attribute."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr, "trust": 1.0})
        self.calls = 0

    def step(self):
        self.calls += 1
        for group in self.param_groups:
            group["trust"] *= 0.95
            for parameter in (parameter for parameter in group["params"] if parameter.grad is not None):
                state = self.state[parameter]
                state["seen"] = state.get("seen", 0) + 1
                state["rows"] = state.get("rows", 1.0) + parameter.grad.double().square().sum(1, keepdim=True)
                rate = group["lr"] * group["trust"] * state["seen"] / self.calls
                parameter.data = parameter.data - rate * (parameter.grad / state["rows"]).float()


def with_hook(model):
    """Leaves the gate out."""
    groups = [{"params": model.experts[:3].parameters(), "lr": 0.2}, {"params": model.experts[3:].parameters()}]
    optimizer = Own(groups)
    optimizer.register_step_post_hook(lambda *_: model.experts[0].weight.data.clamp_(-0.2, 0.2))
    return optimizer


def of(kind, **settings):
    return lambda model: kind(model.parameters(), **settings)


DECAY = {"lr": 0.02, "weight_decay": 0.1}
DAMPENED = {**DECAY, "momentum": 0.9, "dampening": 0.5}
#: What `Algo` is given, and the same for a plain loop.
CASES = {
    "adamw": ("adamw", DECAY, of(torch.optim.AdamW, **DECAY)),
    "nesterov": ("nesterov", DECAY, of(torch.optim.SGD, momentum=0.9, nesterov=True, **DECAY)),
    "dampened": ("sgd", DAMPENED, of(torch.optim.SGD, **DAMPENED)),
    "adagrad": ("adagrad", {**DECAY, "lr_decay": 0.1}, of(torch.optim.Adagrad, lr_decay=0.1, **DECAY)),
    "rmsprop": ("rmsprop", {**DECAY, "momentum": 0.5}, of(torch.optim.RMSprop, momentum=0.5, **DECAY)),
    "adadelta": ("adadelta", DECAY, of(torch.optim.Adadelta, **DECAY)),
    "nadam": ("NAdam", DECAY, of(torch.optim.NAdam, **DECAY)),
    "radam": (partial(torch.optim.RAdam, weight_decay=0.1), {"lr": 0.02}, of(torch.optim.RAdam, **DECAY)),
    "adafactor": (torch.optim.Adafactor, {}, of(torch.optim.Adafactor)),
    "muon": ("muon", {}, of(TORCH_MUON)),
    "sgd class": (torch.optim.SGD, {}, of(torch.optim.SGD)),
    "class": (Own, {"lr": 0.1}, of(Own, lr=0.1)),
    "function": (with_hook, {}, with_hook),
}


def assert_plain(state, create, make=Experts):
    model = make()
    optimizer = create(model)
    for x, y in SINGLE * 2:
        model.zero_grad()
        functional.cross_entropy(model(torch.as_tensor(x)), torch.as_tensor(y)).backward()
        optimizer.step()
    torch.testing.assert_close(state, dict(model.state_dict()), rtol=0, atol=1e-5)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("case", [pytest.param(case, marks=needs_muon if case == "muon" else ()) for case in CASES])
def test_one_process_agrees_with_torch(case):
    optimizer, settings, create = CASES[case]
    assert_plain(train_here(None, Batches(SINGLE), Algo(optimizer, **settings), Experts, epochs=2).state, create)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("case", ["adamw", "function"])
@pytest.mark.parametrize(
    ("world", "mode", "batches", "options"),
    [
        (partial(VirtualWorld, 3), {"synchronous": True}, HALVES, {}),
        (partial(on_one_host, 3), {"synchronous": True}, HALVES, {}),
        (partial(VirtualWorld, 3), {"mode": "allreduce"}, HALVES, {}),
        (partial(VirtualWorld, 3), {"mode": "allreduce", "bucket_mib": 1e-4}, HALVES, {}),
        (partial(VirtualWorld, 2), {"sync_every": 2}, HALVES, {}),
        (partial(VirtualWorld, 3), {}, SINGLE, {"num_processes": 2}),
        (partial(on_one_host, 2), {"hogwild": True}, SINGLE, {}),
        (partial(VirtualWorld, 2), {"mode": "local", "sync_every": 2}, SINGLE, {}),
    ],
    ids=["messages", "shared", "allreduce", "buckets", "accumulated", "team", "hogwild", "local"],
)
def test_modes_agree_with_torch(case, world, mode, batches, options):
    optimizer, settings, create = CASES[case]
    algo = Algo(torch.optim.AdamW if case == "adamw" else optimizer, **mode, **settings)
    assert_plain(train_here(world(), Batches(batches), algo, Experts, epochs=2, **options).state, create)


@pytest.mark.parametrize("case", ["nadam", "radam", "adafactor", pytest.param("muon", marks=needs_muon)])
def test_workers_share_the_state_of_torchs_optimizers(case, monkeypatch):
    shared = []
    monkeypatch.setattr("nnlo.roles.shared_store.share_state", lambda *given: shared.append(share_state(*given)))
    optimizer, settings, create = CASES[case]
    workers = 1 if case == "muon" else 2  # its bfloat16 magnifies rounding errors
    batches = SINGLE if workers == 1 else HALVES
    algo = Algo(optimizer, synchronous=True, **settings)
    assert_plain(train_here(on_one_host(workers + 1), Batches(batches), algo, Experts, epochs=2).state, create)
    assert len(shared) == workers + 1


@pytest.mark.sampled(4)
@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, pytest.param(TORCH_MUON, marks=needs_muon)])
@pytest.mark.parametrize(
    "mode",
    [{"mode": name} for name in ("easgd", "dsgd", "dsgt", "dinno", "choco")]
    + [{"delay_compensation": 0.1}, {"compress": "topk"}],
    ids=str,
)
def test_other_modes_train_and_leave_an_unused_parameter_alone(optimizer, mode):
    run = train_here(VirtualWorld(3), Batches(SINGLE), Algo(optimizer, **mode, **DECAY), Experts, epochs=3)
    assert run.losses[-1] < run.losses[0]
    assert run.last["lr"] == 0.02
    torch.testing.assert_close(run.state["spare.weight"], Experts().spare.weight, rtol=0, atol=1e-6)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", ["adamw", "dampened", "nadam", "function"])
@pytest.mark.parametrize("mode", [{"synchronous": True}, {"mode": "allreduce"}], ids=str)
def test_resuming_gives_the_same_bits(case, mode, tmp_path):
    def train(epochs, **options):
        algo = Algo(CASES[case][0], **mode, **CASES[case][1])
        return train_here(on_one_host(3), Batches(HALVES), algo, Experts, epochs=epochs, **options).state

    train(1, checkpoint=tmp_path, checkpoint_interval=1)
    assert same_bits(train(2, restore=tmp_path), train(2))


@pytest.mark.parametrize(
    ("algo", "create"),
    [
        (Algo, of(Own)),
        (partial(Algo, lr=0.1), of(Own, lr=0.1)),
        (partial(Algo, mode="local"), of(Own)),
        (partial(Algo, "sgd"), of(torch.optim.SGD, lr=0.01)),
    ],
)
def test_the_builders_optimizer_is_the_default(algo, create):
    builder = Built(Experts)
    builder.get_optimizer = of(Own)
    manager = MPIManager(None, Batches(SINGLE), algo(), builder, 2, None, None, output=None)
    manager.train()
    assert_plain(dict(manager.model.state_dict()), create)


@pytest.mark.parametrize(
    ("flags", "rate"),
    [((), 0.125), (("--mode", "local"), 0.125), (("--mode", "sign"), 0.125), (("--optimizer", "NAdam"), 0.002)],
)
def test_a_model_files_optimizer_is_the_default(flags, rate, tmp_path, monkeypatch):
    prepare_folder(tmp_path, monkeypatch)
    Path("mlp.py").write_text(
        "import torch\n"
        "def get_model(**_): return torch.nn.Linear(8, 4)\n"
        "def get_optimizer(model): return torch.optim.RAdam(model.parameters(), 0.125)\n"
    )
    assert run_driver("--model", "mlp.py", *flags)["epochs"][-1]["lr"] == rate


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        ("sparseadam", "takes dense gradients"),
        (lambda model: [Own(model.gate.parameters()), Own(model.experts.parameters())], "several optimizers"),
        (lambda model: Own(Experts().parameters()), "not a parameter of the model"),
        (lambda model: Own(model), "cannot be created"),
        (Own(Experts().parameters()), "must be a name, a class or a function"),
        ("get_optimizer", "the model has no get_optimizer"),
    ],
)
def test_what_cannot_work_is_refused_in_one_line(optimizer, message):
    with pytest.raises(OptionsError, match=message) as caught:
        train_here(None, Batches(SINGLE), Algo(optimizer), Experts)
    assert "\n" not in str(caught.value)


def test_a_hook_that_changes_a_frozen_parameter_is_refused():
    def make():
        model = Experts()
        model.spare.requires_grad_(False)
        return model

    def create(model):
        optimizer = Own(model.experts.parameters())
        optimizer.register_step_post_hook(lambda *_: model.spare.weight.data.lerp_(model.experts[0].weight.data, 0.1))
        return optimizer

    with pytest.raises(OptionsError, match=r"changes 'spare\.weight', which is not trained"):
        train_here(None, Batches(SINGLE), Algo(create), make)


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.first = nn.Linear(8, 3)
        self.second = nn.Linear(3, 4, dtype=torch.complex64)
        self.third = nn.Linear(4, 4, dtype=torch.float64)

    def forward(self, x):
        return self.third(self.second(self.first(x).to(torch.complex64)).abs().double())


def test_parameters_keep_their_types():
    state = train_here(None, Batches(SINGLE), Algo("nadam"), Mixed, epochs=2).state
    assert_plain(state, of(torch.optim.NAdam), Mixed)


class Blocked(torch.autograd.Function):
    @staticmethod
    def forward(context, x, weight):
        return x * weight

    @staticmethod
    def backward(context, gradient):
        return gradient, None


class WithBlocked(nn.Linear):
    """torch runs the hooks of `gain`, but gives it no gradient."""

    def __init__(self):
        torch.manual_seed(1)
        super().__init__(8, 4)
        self.gain = nn.Parameter(torch.ones(4))

    def forward(self, x):
        return Blocked.apply(super().forward(x), self.gain)


def test_a_none_gradient_is_missing_in_buckets():
    algo = Algo("adamw", mode="allreduce", bucket_mib=1e-6, **DECAY)
    state = train_here(VirtualWorld(3), Batches(HALVES), algo, WithBlocked, epochs=2).state
    assert_plain(state, of(torch.optim.AdamW, **DECAY), WithBlocked)


def test_a_step_may_call_zero_grad():
    def step(model, batch):
        model.zero_grad()
        return functional.cross_entropy(model(batch[0]), batch[1])

    state = train_here(None, Batches(SINGLE), Algo("adamw", step=step, **DECAY), Experts, epochs=2).state
    assert_plain(state, of(torch.optim.AdamW, **DECAY))


def test_a_scheduler_may_give_sgd_a_momentum_on_one_host():
    def train(world):
        algo = Algo("sgd", synchronous=True)
        scheduler = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=10)
        options = {"epochs": 2, "scheduler": scheduler, "scheduler_interval": "epoch"}
        return train_here(world, Batches(HALVES), algo, Experts, **options).state

    assert same_bits(train(on_one_host(3)), train(VirtualWorld(3)))
