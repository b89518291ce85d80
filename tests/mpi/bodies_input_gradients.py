"""Inputs that require a gradient keep that property on every path, and give the weights of a plain loop."""

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.input_gradients import BATCH, PATHS, SOURCES, cut, draw, network, sgd

test = bodies_test(ranks=(1, 3), seconds=60, others=())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("path", list(PATHS))
def body_a_step_takes_derivatives_by_its_inputs(comm, path):
    PATHS[path](comm)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("source", ["tensors", "samples"])
@pytest.mark.parametrize("is_leaf", [True, False])
def body_learnt_inputs_get_the_gradient_of_a_plain_loop(comm, source, is_leaf):
    plain = network()
    optimizer = sgd(plain)
    expected, x, u = draw(is_leaf)
    for points, measured in cut(x, u):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(plain(points), measured).backward(retain_graph=True)
        optimizer.step()

    leaf, x, u = draw(is_leaf)
    options = {"batch": BATCH, "shuffle": False} if source == "tensors" else {}
    options |= {"loss": "mse", "optimizer": sgd, "epochs": 1, "split_batches": True, "verbose": False}
    nnlo.fit(network(), SOURCES[source](x, u), comm=comm, **options)
    torch.testing.assert_close(sum(comm.allgather(leaf.grad)) / comm.size, expected.grad)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_gradient", [False, True])
def body_a_learnt_tensor_outside_the_model_gets_the_gradient_of_a_plain_loop(comm, has_gradient):
    def train(fit):
        offset = torch.zeros(1, requires_grad=True)
        offset.grad = torch.ones(1) if has_gradient else None
        _, x, u = draw(is_leaf=True)
        fit(network(), x.detach(), u, lambda model, batch: (model(batch[0]) + offset - batch[1]).square().mean())
        return offset.grad

    def fit_plainly(model, x, u, step):
        optimizer = sgd(model)
        for batch in cut(x, u):
            optimizer.zero_grad()
            step(model, batch).backward()
            optimizer.step()

    def fit_on_ranks(model, x, u, step):
        options = {"batch": BATCH, "shuffle": False, "epochs": 1, "split_batches": True, "verbose": False}
        nnlo.fit(model, (x, u), step=step, optimizer=sgd, comm=comm, **options)

    torch.testing.assert_close(sum(comm.allgather(train(fit_on_ranks))) / comm.size, train(fit_plainly))


@pytest.mark.sampled(1)
def body_inputs_train_although_their_graph_is_freed(comm):
    _, x, u = draw(is_leaf=False)
    x.sum().backward()
    options = {"loss": "mse", "batch": BATCH, "epochs": 1, "seed": 0, "split_batches": True, "verbose": False}
    models = [network(), network()]
    for model, points in zip(models, (x, x.detach()), strict=True):
        nnlo.fit(model, (points, u), comm=comm, **options)
    torch.testing.assert_close(models[0].state_dict(), models[1].state_dict())


def body_a_split_tensor_with_a_graph_can_be_changed_in_place(comm):
    model = network()
    with loops.running(comm, split_batches=True) as run:
        model, optimizer = run.prepare(model, sgd(model))
        for _ in run.steps(1):
            _, x, u = draw(is_leaf=False)
            x, u = run.split((x * 2, u))
            run.backward((model(x.relu_()) - u).square().mean())
            optimizer.step()
    assert x.requires_grad and not x.is_leaf


def penalise_slope(model, batch):
    """Reads the slope from `x.grad`, which has to be empty when the step begins."""
    x, measured = batch
    model(x).sum().backward(inputs=[x], create_graph=True)
    slope = x.grad
    return (slope - measured).square().mean() + model(x).square().mean()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_leaf", [True, False])
@pytest.mark.parametrize("options", [{}, {"micro_batch": 5}], ids=["whole", "micro-batches"])
def body_a_reused_batch_has_the_gradient_of_this_step(comm, options, is_leaf):
    _, x, u = draw(is_leaf)
    plain = network()
    optimizer = sgd(plain)
    for _ in range(3):
        optimizer.zero_grad()
        penalise_slope(plain, (x.detach().requires_grad_(), u)).backward()
        optimizer.step()

    model = network()
    common = {"step": penalise_slope, "optimizer": sgd, "epochs": 3, "verbose": False, "scale": "off"}
    nnlo.fit(model, DataLoader([(x, u)], batch_size=None), comm=comm, split_batches=comm.size > 1, **common, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_leaf", [True, False])
@pytest.mark.parametrize(
    "options", [{}, {"micro_batch": 5}, {"sync_every": 2}], ids=["whole", "micro-batches", "accumulation"]
)
def body_a_learnt_batch_gets_only_the_gradients_that_the_step_keeps(comm, options, is_leaf):
    def step(model, batch):
        x, measured = batch
        (slope,) = torch.autograd.grad(model(x).sum(), x)
        if x.is_leaf:
            model(x).sum().backward(inputs=[x])
            x.grad = None
        return (model(x) - measured - slope).square().mean()

    expected, x, u = draw(is_leaf)
    (4 * step(network(), (x, u))).backward()

    leaf, x, u = draw(is_leaf)
    frozen = {"optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.0), "epochs": 2, "verbose": False}
    loader = DataLoader([(x, u)] * 2, batch_size=None)
    nnlo.fit(network(), loader, step=step, comm=comm, split_batches=True, **frozen, **options)
    torch.testing.assert_close(sum(comm.allgather(leaf.grad)) / comm.size, expected.grad)
