"""What micro-batches change in a model, and their precision and random numbers, in `fit` and in loops alike."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.loops import running
from tests.support.micro_batches import STEPS, Network, assert_exact, batches, make_optimizer, train_plainly
from tests.support.micro_state import EXACT_LAYERS, Caches, RunningScale, build_layer

test = bodies_test(ranks=(3,), seconds=90, others=())

WAYS = ["fit", "loop"]


def train(comm, way, model, step=STEPS["mean"], loader=None, **options):
    """Returns the warnings."""
    options = {"split_batches": True, "micro_batch": 2, **options}
    with loops.warnings_of_nnlo() as texts:
        if way == "fit":
            settings = {"step": step, "optimizer": make_optimizer, "epochs": 2, "verbose": False}
            nnlo.fit(model, loader or batches(), comm=comm, **settings, **options)
        else:
            with running(comm, **options) as run:
                accumulate(run, model, step, loader)
    return texts


def accumulate(run, model, step, loader=None):
    model, optimizer, loader = run.prepare(model, make_optimizer(model), loader or batches())
    for _ in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            run.accumulate(lambda part: step(model, part), batch)
            optimizer.step()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", EXACT_LAYERS)
def body_a_change_that_holds_for_the_batch_is_made_once(comm, name, way):
    plain, model = (Network(build_layer(EXACT_LAYERS[name])) for _ in range(2))
    train_plainly(plain, STEPS["mean"])
    texts = train(comm, way, model)
    assert_exact(model.state_dict(), plain.state_dict())
    assert not [text for text in texts if "micro" in text]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", WAYS)
def body_a_buffer_that_follows_the_samples_is_named_and_the_same_on_any_ranks(comm, way):
    alone, model = Network(RunningScale()), Network(RunningScale())
    texts = train(comm.Split(comm.rank), way, alone, fixed_micro_batches=True)
    train(comm, way, model, fixed_micro_batches=True)
    assert_exact(model.state_dict(), alone.state_dict())
    assert [text.count("'layers.1.scale'") for text in texts if "nnlo.gather()" in text] == [1]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", WAYS)
def body_such_a_buffer_is_named_once_if_only_one_worker_has_several_micro_batches(comm, way):
    texts = train(comm, way, Network(RunningScale()), micro_batch=4, fixed_micro_batches=True)
    assert sum("'layers.1.scale'" in text for text in comm.allreduce(texts)) == 1


def adversarial(model, batch):
    x = batch[0].clone().requires_grad_()
    F.cross_entropy(model(x), batch[1]).backward()
    model.zero_grad()
    return F.cross_entropy(model(x.detach() + 0.1 * x.grad.sign()), batch[1])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("micro_batch", [None, 2])
def body_a_gradient_that_a_step_has_cleared_is_not_trained_on(comm, micro_batch):
    plain, model = Network(), Network()
    train_plainly(plain, adversarial)
    options = {"step": adversarial, "optimizer": make_optimizer, "epochs": 2, "micro_batch": micro_batch}
    nnlo.fit(model, batches(), comm=comm, split_batches=True, verbose=False, **options)
    assert_exact(model.state_dict(), plain.state_dict())


def body_a_constant_buffer_is_not_written(comm):
    model = Network(Caches())
    model.register_buffer("expanded", torch.ones(1).expand(4), persistent=False)
    assert not train(comm, "loop", model)


def body_rows_that_different_micro_batches_renormalise_all_stay_so(comm):
    def build():
        torch.manual_seed(0)
        return nn.Embedding(9, 3, max_norm=0.5).double()

    def step(model, batch):
        return F.cross_entropy(model(batch[2] % 9), batch[1])

    plain, model = build(), build()
    train_plainly(plain, step)
    train(comm.Split(comm.rank), "loop", model, step)
    torch.testing.assert_close(model.weight, plain.weight)


def body_a_compiled_function_may_have_frozen_weights(comm):
    plain, model = (Network(nn.Linear(8, 8).requires_grad_(False)).layers for _ in range(2))
    model.load_state_dict(plain.state_dict())
    train_plainly(plain, STEPS["mean"])
    train(comm.Split(comm.rank), "loop", model, torch.compile(STEPS["mean"], backend="eager", fullgraph=True))
    assert_exact(model.state_dict(), plain.state_dict())


def body_each_loader_moves_the_running_statistics_by_its_own_batch(comm):
    results = []
    for ranks in (comm.Split(comm.rank), comm):
        model = Network(nn.BatchNorm1d(8))
        with running(ranks, split_batches=True, micro_batch=4, fixed_micro_batches=True) as run:
            model, optimizer, few = run.prepare(model, make_optimizer(model), batches(8))
            many = run.prepare(batches(16), train=True)
            for _ in run.epochs(1):
                for pair in zip(few, many, strict=False):
                    optimizer.zero_grad()
                    for batch in pair:
                        run.accumulate(lambda part, model=model: STEPS["mean"](model, part), batch)
                    optimizer.step()
        results.append(model.state_dict())
    assert_exact(*results)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["mean", "gathered"])
def body_draws_outside_the_function_stay_each_workers_own(comm, name):
    def draw(accumulates):
        model = Network(nn.Dropout(0.1) if accumulates else nn.Identity())
        drawn = []
        with running(comm, split_batches=True, micro_batch=2, fixed_micro_batches=True, seed=1) as run:
            model, optimizer, loader = run.prepare(model, make_optimizer(model), batches())
            for _ in run.epochs(1):
                for batch in loader:
                    drawn.append(float(torch.rand(())))
                    if accumulates:
                        run.accumulate(lambda part: STEPS[name](model, part), batch)
                    else:
                        run.backward(STEPS[name](model, batch)["loss"])
                    optimizer.step()
        return drawn

    drawn = draw(accumulates=True)
    assert drawn == draw(accumulates=False)
    assert len(set(comm.allreduce(drawn))) == 3 * len(drawn)


def contrastive(model, batch):
    left, right = nnlo.gather([F.normalize(model(side).float()) for side in (batch[0], batch[0].flip(1))])
    return F.cross_entropy(10 * left @ right.T, torch.arange(len(left)))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", ["contrastive", "masked"])
def body_autocast_gives_the_weights_of_the_whole_batch_to_rounding(comm, name, dtype, way):
    def step(model, batch):
        with torch.autocast("cpu", getattr(torch, dtype)):
            return (contrastive if name == "contrastive" else STEPS[name])(model, (batch[0].float(), *batch[1:]))

    start, plain, model = (Network().float() for _ in range(3))
    train_plainly(plain, step)
    train(comm, way, model, step)
    start, plain, model = (nn.utils.parameters_to_vector(one.parameters()) for one in (start, plain, model))
    assert (model - plain).norm() < (0.05 if dtype == "bfloat16" else 0.01) * (plain - start).norm()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["masked", "contrastive"])
def body_ddp_may_have_a_static_graph(comm, name):
    def step(model, batch):
        if name == "contrastive":
            return F.cross_entropy(*nnlo.gather((model(batch[0]), batch[1]))).square()
        return STEPS[name](model, batch)

    plain = Network().layers
    train_plainly(plain, step)
    with sharded.running(comm, split_batches=True, micro_batch=2) as run:
        model = nn.parallel.DistributedDataParallel(Network().layers, static_graph=True)
        accumulate(run, model, step)
    assert_exact(model.module.state_dict(), plain.state_dict())


def body_without_the_option_batch_norm_may_be_synchronised(comm):
    plain, model = Network(nn.BatchNorm1d(8)), Network(nn.BatchNorm1d(8))
    train_plainly(plain, STEPS["mean"])
    train(comm, "loop", model, micro_batch=None, sync_batchnorm=True)
    assert_exact(model.state_dict(), plain.state_dict())


def body_a_random_loss_draws_anew_for_each_micro_batch(comm):
    drawn = []

    def loss(output, labels):
        drawn.append(float(torch.rand(())))
        return F.cross_entropy(output, labels)

    data = DataLoader(TensorDataset(*batches().dataset[:16][:2]), 16)
    options = {"micro_batch": 4, "gather_loss": False, "epochs": 1, "verbose": False}
    nnlo.fit(Network(), data, loss=loss, comm=comm.Split(comm.rank), **options)
    assert len(set(drawn[-4:])) == 4


@pytest.mark.parametrize("name", ["mean", "gathered"])
def body_drawn_batches_do_not_depend_on_the_noise_of_a_workers_part(comm, name):
    def draw(ranks):
        model = Network()
        drawn = []
        with running(ranks, split_batches=True, micro_batch=2, seed=1) as run:
            model, optimizer = run.prepare(model, make_optimizer(model))
            for _ in run.steps(3):
                rows = torch.randint(35, (12,))
                drawn.append(run.broadcast(rows).tolist())
                x, *others = batches().dataset[run.split(rows)]
                run.accumulate(lambda part: STEPS[name](model, part), [x + torch.randn_like(x), *others])
                optimizer.step()
        return drawn

    drawn = draw(comm)
    assert drawn == draw(comm.Split(comm.rank))
    assert drawn[0] != drawn[1] != drawn[2]


@pytest.mark.parametrize("name", ["mean", "gathered"])
def body_a_batch_after_the_end_of_the_training_has_its_dict_and_changes_nothing(comm, name):
    model = Network(nn.BatchNorm1d(8))
    states = []
    with running(comm.Split(comm.rank), micro_batch=4, epochs=1, sync_batchnorm=False) as run:
        model, optimizer, loader = run.prepare(model, make_optimizer(model), batches())
        for _ in range(3):
            for batch in loader:
                result = run.accumulate(lambda part: STEPS[name](model, part), batch, return_dict=True)
                assert result.keys() == {"loss", "size"}
                optimizer.step()
            states.append(copy.deepcopy(model.state_dict()))
    assert_exact(states[2], states[1])
