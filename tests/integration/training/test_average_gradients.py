"""`nnlo.average_gradients` on each path, and the warning for a step that needs it. Real ranks are in tests/mpi."""

import math

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.optim.gradient_watch import GradientChanges
from nnlo.roles.peers import in_step
from tests.support import averaged_steps as steps
from tests.support import manual_steps
from tests.support.averaged_steps import CASES, fit, for_each_optimizer, plain_loop
from tests.support.loops import warnings_of_nnlo
from tests.support.manual_steps import assert_same


def count_warnings(step, ranks=3, **options):
    with warnings_of_nnlo() as warnings:
        fit(step, VirtualWorld(ranks) if ranks > 1 else None, **options)
    return sum("average_gradients" in str(warning) for warning in warnings)


def changing(change):
    def descend(model, x, optimizer):
        change(model, x, optimizer)
        optimizer.step()

    return for_each_optimizer(descend)


def test_virtual_ranks_equal_a_plain_loop_and_average_once(monkeypatch):
    sums = []
    multiply = in_step.multiply_by_samples
    monkeypatch.setattr(in_step, "multiply_by_samples", lambda *arguments: sums.append(1) or multiply(*arguments))
    with warnings_of_nnlo() as warnings:
        weights, _ = fit(CASES["by_norm"], VirtualWorld(4), val_data=TensorDataset(steps.DATA))
    assert_same(weights, plain_loop(CASES["by_norm"]))
    assert len(sums) == 3 * 2 * 8  # workers, optimizers, batches
    assert "average_gradients" not in str(warnings)


@pytest.mark.parametrize("name", CASES)
def test_one_process_equals_a_plain_loop(name):
    assert_same(fit(CASES[name], None)[0], plain_loop(CASES[name]))


def test_a_worker_that_steps_by_itself_keeps_its_gradient():
    own = changing(lambda model, x, optimizer: steps.clip(optimizer))
    with warnings_of_nnlo() as warnings:
        results = [manual_steps.fit(2, step=step, mode="local")[0] for step in (CASES["by_norm"], own)]
    assert torch.equal(*results)
    assert "average_gradients" not in str(warnings)


WRONG = {
    "norm": lambda model, x, optimizer: steps.clip(optimizer),
    "data": lambda model, x, optimizer: [p.grad.data.clamp_(-0.005, 0.005) for p in model.parameters()],
    "each tensor": lambda model, x, optimizer: [nn.utils.clip_grad_norm_(p, 0.005) for p in model.parameters()],
    "one layer": lambda model, x, optimizer: nn.utils.clip_grad_norm_(model[1].parameters(), 0.005),
    "too late": lambda model, x, optimizer: (steps.clip(optimizer), nnlo.average_gradients(optimizer)),
}


def zero_and_renew_one(model, x, optimizer):
    optimizer.zero_grad(set_to_none=False)
    steps.compute_loss(model, x).backward(inputs=optimizer.param_groups[0]["params"][:1])


RIGHT = {
    "zero_grad": zero_and_renew_one,
    "accumulation": lambda model, x, optimizer: steps.compute_loss(model, 2 * x).backward(),
    "reading": lambda model, x, optimizer: nn.utils.clip_grad_norm_(model.parameters(), math.inf),
    "weights": lambda model, x, optimizer: [p.data.clamp_(-0.3, 0.3) for p in model.parameters()],
    "constant": lambda model, x, optimizer: [p.grad.div_(3) for p in optimizer.param_groups[0]["params"]],
    "tokens": lambda model, x, optimizer: [p.grad.div_(4096) for p in optimizer.param_groups[0]["params"]],
    "power of two": lambda model, x, optimizer: [p.grad.div_(2**16) for p in model.parameters()],
    "pixels": lambda model, x, optimizer: [p.grad.div_(50176) for p in optimizer.param_groups[0]["params"]],
    "mask": lambda model, x, optimizer: [p.grad.view(-1)[::2].zero_() for p in model.parameters()],
    "decay": lambda model, x, optimizer: [p.grad.add_(p.detach(), alpha=0.1) for p in model.parameters()],
    "factor of a layer": lambda model, x, optimizer: model[0].weight.grad.mul_(0.1),
    "ramp": lambda model, x, optimizer: [p.grad.div_(2 + nnlo.get_worker_info().step) for p in model.parameters()],
}


@pytest.mark.sampled(5)
@pytest.mark.parametrize("name", [*WRONG, *RIGHT])
def test_only_a_change_that_depends_on_the_ranks_gets_one_warning(name):
    assert count_warnings(changing((WRONG | RIGHT)[name]), epochs=1) == (name in WRONG)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("clips", [False, True])
def test_clipping_is_told_from_a_mask_in_16_bits(dtype, clips):
    torch.manual_seed(0)
    layer = nn.Linear(8, 8, dtype=dtype)
    parameters = list(layer.parameters())
    changes = GradientChanges(reports=True)
    found = []
    for _ in range(100):
        changes.begin_batch(parameters)
        layer.zero_grad()
        layer(torch.randn(4, 8, dtype=dtype)).square().sum().backward()
        if clips:
            nn.utils.clip_grad_norm_(parameters, 0.05)
        else:
            layer.weight.grad[::2] = 0
        found.append(changes.find_clipped(0, parameters))
        changes.end_batch()
    assert any(found) == clips


@pytest.mark.parametrize(
    ("dtype", "drift", "batches", "warns"),
    [
        (torch.float32, 0.0005, 15, False),
        (torch.float32, 0.3, 3, True),
        (torch.bfloat16, 0.3, 3, False),
        (torch.bfloat16, 0.3, 4, True),
    ],
)
def test_a_masked_norm_that_stands_still_for_a_while_is_no_clipping(dtype, drift, batches, warns):
    weights = nn.Parameter(torch.ones(2, dtype=dtype))
    changes = GradientChanges(reports=True)
    found = []
    for batch in range(batches):
        changes.begin_batch([weights])
        weights.grad = None
        weights.backward(torch.tensor([10 * (1 + drift * batch), 1.0], dtype=dtype))
        weights.grad[0] = 0
        found.append(changes.find_clipped(0, [weights]))
        changes.end_batch()
    assert any(found) == warns


def clip_later(model, x, optimizer):
    info = nnlo.get_worker_info()
    if info and info.step >= 3:
        steps.clip(optimizer)


def test_clipping_that_the_set_up_has_missed_is_refused():
    with pytest.raises(TrainingError, match=r"call nnlo.average_gradients\(optimizer\)"):
        fit(changing(clip_later), VirtualWorld(3))


def test_clipping_before_the_mean_gets_a_warning_in_a_named_mode():
    assert count_warnings(changing(clip_later), mode="allreduce", split_batches=False, batch=4) == 1


def test_a_gradient_that_is_the_same_on_all_workers_may_be_clipped_before_the_mean():
    def step(model, batch, optimizers):
        model.zero_grad()
        loss = nn.functional.softplus(-model[1](nnlo.gather(model[0](batch[0])))).mean()
        loss.backward()
        steps.clip(optimizers[1])
        for optimizer in optimizers:
            optimizer.step()
        return loss

    with warnings_of_nnlo() as warnings:
        assert_same(fit(step, VirtualWorld(3))[0], plain_loop(step))
    assert "average_gradients" not in str(warnings)


def test_assigned_gradients_in_the_place_of_left_ones_get_no_warning():
    def step(model, batch, optimizers):
        model.zero_grad()
        steps.compute_loss(model, batch[0]).backward()
        optimizers[0].step()
        parameter = model[1][0].weight
        (parameter.grad,) = torch.autograd.grad(steps.compute_loss(model, 2 * batch[0]), parameter)
        optimizers[1].step()

    assert count_warnings(step, epochs=1) == 0


def test_one_process_gets_no_warning():
    assert count_warnings(changing(WRONG["norm"]), ranks=1) == 0


def test_workers_that_step_differently_are_told_of_the_function():
    with pytest.raises(TrainingError, match=r"steps optimizer 0.*first call nnlo.average_gradients\(optimizer\)"):
        manual_steps.fit(2, step=manual_steps.step_by_data, mode="allreduce")


def test_a_call_of_one_worker_alone_ends_the_job():
    def step(model, batch, optimizers):
        if torch.equal(batch[0], manual_steps.X[8:16]):
            nnlo.average_gradients(optimizers[0])
        optimizers[0].step()

    with pytest.raises(TrainingError, match=r"where rank 2 calls nnlo.average_gradients\(\) for optimizer 0"):
        manual_steps.fit(2, step=step, mode="allreduce")


def test_a_list_of_optimizers_is_refused():
    with pytest.raises(OptionsError, match="got a list that is not one of the step's optimizers"):
        fit(lambda model, batch, optimizers: nnlo.average_gradients(optimizers), None)


def test_a_step_without_optimizers_is_refused():
    def step(model, batch):
        nnlo.average_gradients(torch.optim.SGD(model.parameters()))
        return steps.compute_loss(model, batch[0])

    with pytest.raises(OptionsError, match="needs a step with optimizers of its own"):
        fit(step, None, "sgd")


def test_a_custom_loop_is_refused():
    model = manual_steps.make_model()
    with pytest.raises(OptionsError, match=r"run.backward\(\) does the averaging"), nnlo.init(output=None) as run:
        loader = DataLoader(TensorDataset(steps.DATA), 8)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters()), loader)
        for (x,) in loader:
            run.backward(steps.compute_loss(model, x))
            nnlo.average_gradients(optimizer)
