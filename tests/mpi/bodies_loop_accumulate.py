"""`run.accumulate` on three ranks, against plain torch on the whole batch."""

import random

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.loops import running
from tests.support.micro_batches import SIZES, STEPS, Network, assert_exact, batches, make_optimizer, train_plainly
from tests.support.micro_state import build_layer

test = bodies_test(ranks=(3,), seconds=90, others=())


def train(run, model, step, epochs=None, splits=False, every=1):
    model, optimizer = run.prepare(model, make_optimizer(model))
    loader = batches() if splits else run.prepare(batches())
    losses = []
    for _ in run.epochs(2) if epochs is None else epochs:
        for index, batch in enumerate(loader):
            is_last = (index + 1) % every == 0
            with run.no_sync(not is_last):
                losses.append(run.accumulate(lambda part: step(model, part), run.split(batch) if splits else batch))
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
    return losses


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", STEPS)
def body_a_step_gives_the_weights_and_numbers_of_the_whole_batch(comm, name):
    plain, model = Network(), Network()
    expected = train_plainly(plain, STEPS[name])
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True, micro_batch=2) as run:
        train(run, model, STEPS[name])
        last = run.finish()["epochs"][-1]
    assert_exact(model.state_dict(), plain.state_dict())
    assert {name: last[name] for name in expected} == pytest.approx(expected, rel=1e-6)
    assert max(SIZES) == 2
    assert not texts


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["one rank", "range", "split", "buckets", "one micro-batch on some", "no option"])
@pytest.mark.parametrize("name", ["masked", "branched", "gathered"])
def body_other_loops_do_too(comm, name, way):
    plain, model = Network(), Network()
    train_plainly(plain, STEPS[name])
    options = {"micro_batch": {"one micro-batch on some": 5, "no option": None}.get(way, 2)}
    options |= {"bucket_mib": 1e-4} if way == "buckets" else {}
    with running(comm.Split(comm.rank) if way == "one rank" else comm, split_batches=True, **options) as run:
        train(run, model, STEPS[name], range(2) if way == "range" else None, splits=way == "split")
    assert_exact(model.state_dict(), plain.state_dict())


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mode", "every"), [("allreduce", 3), ("local", 1), ("dsgt", 1)])
def body_any_mode_trains_as_without_the_option(comm, mode, every):
    results = []
    for micro_batch in (None, 3):
        model = Network(nn.BatchNorm1d(8).eval())
        model.layers[1].train = lambda mode: None
        with running(comm, mode=mode, micro_batch=micro_batch, sync_batchnorm=False, split_batches=every > 1) as run:
            results.append((train(run, model, STEPS["masked"], every=every), model.state_dict()))
    torch.testing.assert_close(*results, atol=1e-9, rtol=1e-9, equal_nan=True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("wrap", ["ddp", "fsdp"])
@pytest.mark.parametrize("name", ["mean", "masked", "dice"])
def body_torch_may_distribute_the_model(comm, wrap, name):
    def step(model, batch):
        if name == "dice":
            return F.cross_entropy(*nnlo.gather((model(batch[0]), batch[1]))).square()
        return STEPS[name](model, batch)

    plain = Network().layers
    train_plainly(plain, step)
    with sharded.running(comm, split_batches=True, micro_batch=2) as run:
        model = (nn.parallel.DistributedDataParallel if wrap == "ddp" else sharded.fully_shard)(Network().layers)
        train(run, model, step)
        assert_exact(dict(sharded.whole_weights(model)), dict(plain.state_dict()))


def body_one_draw_holds_for_all_micro_batches(comm):
    def step(model, batch):
        with nnlo.same_random():
            scale = random.random()
        output, labels = nnlo.gather((model(batch[0]), batch[1]))
        run.log(scale=scale)
        return F.cross_entropy(output * scale, labels)

    results = []
    for micro_batch in (None, 2):
        model = Network()
        with running(comm, split_batches=True, micro_batch=micro_batch) as run:
            train(run, model, step)
            results.append((model.state_dict(), run.finish()["epochs"][-1]["scale"]))
    assert_exact(*results)


def own_against_all(model, batch):
    output = model(batch[0])
    return (output @ nnlo.gather(output).T).logsumexp(1).mean()


def with_own_generator(model, batch):
    return nnlo.gather(model(batch[0]) * torch.rand(1, generator=model.generator)).norm()


def with_derivative(model, batch):
    x = batch[0].requires_grad_()
    return torch.autograd.grad(nnlo.gather(model(x)).sum(), x, create_graph=True)[0].norm()


REFUSED = {
    "rows that are not gathered": own_against_all,
    "other outputs when it runs again": with_own_generator,
    "a derivative leads through a gather": with_derivative,
    "do that before or after it": lambda model, batch: model(batch[0]).sum() / model.run.sum(len(batch[0])),
    "write nnlo.gather": lambda model, batch: model.run.gather(model(batch[0])).sum(),
    "let the function return its loss": lambda model, batch: model.run.backward(model(batch[0]).sum()),
    "differ in their calls": lambda model, batch: (nnlo.gather if batch[2][0] else abs)(model(batch[0])).sum(),
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("text", REFUSED)
def body_what_cannot_be_exact_is_refused(comm, text):
    model = Network()
    model.generator = torch.Generator()
    with pytest.raises(OptionsError, match=text), running(comm.Split(comm.rank), micro_batch=2) as model.run:
        train(model.run, model, REFUSED[text])


def body_the_optimizers_may_list_their_parameters_in_different_orders(comm):
    """As they do if they are given a set. The first layers are unfrozen later."""

    def fit(run, order):
        model = Network(build_layer(lambda: nn.Linear(8, 8))).layers
        model[:2].requires_grad_(False)
        optimizer = torch.optim.Adam(list(model.parameters())[::order], 0.01)
        model, optimizer, loader = run.prepare(model, optimizer, batches())
        for epoch in run.epochs(2):
            model[:2].requires_grad_(epoch > 0)
            for batch in loader:
                optimizer.zero_grad()
                run.backward(STEPS["mean"](model, batch)["loss"])
                optimizer.step()
        return model.state_dict()

    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        assert_exact(fit(run, -1 if comm.rank == 1 else 1), fit(loops.Alone(), 1))
    assert not texts
