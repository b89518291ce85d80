"""The optimizers of a manual step and of a loop can be used like any `FlatOptimizer`."""

import pytest
import torch
from torch import nn

from nnlo.loop.optimizers import LoopOptimizer
from nnlo.optim import ParameterGroup
from nnlo.optim.clip import NO_CLIP
from nnlo.optim.flat_optimizer import can_share_state
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.optimizer_set import OptimizerSet
from nnlo.tensors.flat import Layout


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=0.5, momentum=0.9)


def of_step(module):
    return OptimizerSet("sgd", sgd, OptimizedModel((), module, Layout.of(module)), NO_CLIP)


def of_loop(module):
    return LoopOptimizer([sgd(module)])


both = pytest.mark.parametrize("make", [of_step, of_loop])


@both
def test_the_fused_descent_is_declined(make):
    assert make(nn.Linear(2, 1)).descend(torch.ones(3), torch.ones(3, dtype=torch.int8)) is False


@both
def test_the_state_is_not_made_up_before_the_first_step(make):
    optimizer = make(nn.Linear(2, 1))
    optimizer.begin()
    assert list(optimizer.state_tensors()) == []
    assert not can_share_state(optimizer)


@both
def test_the_factor_is_restored(make):
    first, second = make(nn.Linear(2, 1)), make(nn.Linear(2, 1))
    first.scale(0.25)
    second.load_state_dict(first.state_dict())
    assert (first.factor, second.factor, second.lr) == (0.25, 0.25, 0.125)


@pytest.mark.parametrize(("condition", "weight"), [(True, -1), (False, 0)])
def test_a_loop_steps_only_if_the_condition_holds(condition, weight):
    optimizer, vector = of_loop(nn.Linear(2, 1)), torch.zeros(3)
    optimizer.take_step = torch.Tensor.sub_
    with optimizer.only_if(torch.tensor(condition)):
        optimizer.step(vector, torch.ones(3))
    assert vector.tolist() == [weight] * 3


@pytest.mark.parametrize("layout", [torch.Tensor.to_dense, torch.Tensor.to_sparse])
def test_the_mean_is_a_new_dense_gradient(layout):
    module = nn.Linear(2, 1)
    optimizers = of_step(module)
    optimizers.average_with(lambda request, gradient: gradient.div_(2), torch.empty(3))
    own = module.weight.grad = layout(torch.tensor([[2.0, 4.0]]))
    optimizers.given.step()
    assert (module.weight.grad.tolist(), module.bias.grad) == ([[1, 2]], None)
    assert own.to_dense().tolist() == [[2, 4]]


def test_an_algorithm_can_read_the_model_as_its_groups():
    module = nn.Linear(2, 1)
    groups = [ParameterGroup({}, ((0, 2),)), ParameterGroup({"lr": 1}, ((2, 3),))]
    assert list(OptimizedModel(groups, module, Layout.of(module))) == groups
    assert not OptimizedModel((), module, Layout.of(module))
