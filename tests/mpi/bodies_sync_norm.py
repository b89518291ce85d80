"""Custom loops with `sync_batchnorm`, against the unchanged script."""

import copy
import io
import pickle

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.loops import Alone, running, train, warnings_of_nnlo
from tests.support.norms import assert_exact, assert_plain, batches, network, penalize_gradient
from tests.support.plain_steps import plain_entropy
from tests.support.torchscript import HAS_TORCHSCRIPT

test = bodies_test(ranks=(3,), seconds=120, others=())

EXACT = {"split_batches": True}
#: Those that change when and how often the workers meet. The tests of `fit` have all kinds.
LAYERS = ("twice", "empty inputs", "far from 0", "checkpointed", "reentrant", "eval mode without running statistics")


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", LAYERS)
def body_a_layer_sees_the_global_batch(comm, name):
    model = network(name)
    with running(comm, **EXACT) as run:
        state = train(run, model, batches())
    assert_exact(state, train(Alone(), network(name), batches()))
    assert_plain(model)


def body_a_part_may_have_one_sample(comm):
    with running(comm, **EXACT, batch_shares=[5, 1, 1]) as run:
        state = train(run, network(), batches(5))
    assert_exact(state, train(Alone(), network(), batches(5)))


def body_batches_of_their_own_are_joined_too(comm):
    with running(comm, sync_batchnorm=True) as run:
        state = train(run, network(), batches(3))
    assert_exact(state, train(Alone(), network(), batches(3 * comm.size)))


def body_a_gradient_penalty_is_exact(comm):
    with running(comm, **EXACT) as run:
        state = train(run, network("subclass"), batches(), loss=penalize_gradient)
    assert_exact(state, train(Alone(), network("subclass"), batches(), loss=penalize_gradient))


def body_a_lazy_layer_is_synchronised(comm):
    def make():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 3), nn.LazyBatchNorm1d()).double()
        model(next(iter(batches()))[0])
        return model

    with running(comm, **EXACT) as run:
        state = train(run, make(), batches())
    assert_exact(state, train(Alone(), make(), batches()))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("wrap", ["fsdp", "ddp", "none"])
def body_beside_a_process_group(comm, wrap):
    name = "subclass" if wrap == "ddp" else "subclass of SyncBatchNorm"  # DDP refuses that class on CPUs
    with sharded.running(comm, **EXACT) as run:
        wrappers = {"fsdp": sharded.fully_shard, "ddp": nn.parallel.DistributedDataParallel, "none": lambda same: same}
        model = wrappers[wrap](network(name))
        train(run, model, batches())
        state = sharded.whole_weights(model)
    reference = network("subclass")
    expected = train(Alone(), reference, batches())
    assert_exact({key: state[key] for key in expected}, dict(expected))


def body_copies_of_a_prepared_model_are_plain(comm):
    def reload(model):
        file = io.BytesIO()
        torch.save(model, file)
        return torch.load(io.BytesIO(file.getvalue()), weights_only=False)

    x = next(iter(batches()))[0] + comm.rank
    expected = network("subclass")(x)
    with running(comm, **EXACT) as run:
        model = run.prepare(network("subclass"))
        averaged = torch.optim.swa_utils.AveragedModel(model)
        for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model)), reload(model), averaged):
            assert_plain(twin)
            assert_exact(twin(x), expected)
        assert_exact(copy.deepcopy(run.prepare(network("parametrized")))(x), network("parametrized")(x))
        model = run.prepare(network())
        exports = [torch.export.export(model, (x,)).module()]
        if HAS_TORCHSCRIPT:
            with pytest.raises(OptionsError, match="deepcopy"):
                torch.jit.script(model)
            exports += [torch.jit.script(copy.deepcopy(model)), torch.jit.trace(model, x)]
        for exported in exports:
            assert_exact(exported(x), network()(x))


def body_a_forward_that_the_script_has_set_runs_and_stays(comm):
    def make():
        model = network()
        model[2].forward = lambda x: nn.BatchNorm1d.forward(model[2], x).sin()
        return model, model[2].forward

    model, forward = make()
    with running(comm, **EXACT) as run:
        state = train(run, model, batches())
    assert_exact(state, train(Alone(), make()[0], batches()))
    assert model[2].forward is forward


def body_a_compiled_model_is_synchronised(comm):
    model = network("subclass")
    with running(comm, **EXACT) as run:
        train(run, torch.compile(model, backend="eager"), batches(12, 24))
    assert_exact(model.state_dict(), train(Alone(), network("subclass"), batches(12, 24)))


def body_a_whole_step_may_be_compiled(comm):
    def script(run, take_step):
        model = network()
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(12, 24))
        for _ in run.epochs(1):
            for batch in loader:
                take_step(run, model, optimizer, batch)
        return model.state_dict()

    with running(comm, **EXACT) as run:
        state = script(run, torch.compile(loops.take_step, backend="eager"))
    assert_exact(state, script(Alone(), loops.take_step))


def body_false_keeps_each_part_by_itself(comm):
    states = []
    for name in ("subclass", "subclass of SyncBatchNorm"):
        with warnings_of_nnlo() as texts, running(comm, split_batches=True, sync_batchnorm=False) as run:
            states.append(train(run, network(name), batches()))
        assert not texts
    assert_exact(*states)


def body_a_model_gets_no_warning(comm):
    with warnings_of_nnlo() as texts, running(comm, **EXACT) as run:
        train(run, network(), batches())
    assert not texts


def body_forces_may_come_from_torch_func(comm):
    def loss(model, batch):
        return (torch.func.grad(lambda x: model(x).tanh().sum())(batch[0]) - batch[0]).square().mean()

    def make():
        return torch.func.replace_all_batch_norm_modules_(network())

    with running(comm, **EXACT) as run:
        state = train(run, make(), batches(), loss=loss)
    assert_exact(state, train(Alone(), make(), batches(), loss=loss))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["plain", "checkpointed"])
def body_workers_get_whole_micro_batches(comm, name):
    """Outside `run.accumulate`, a layer sees the global batch."""

    def script(comm):
        with running(comm, **EXACT, micro_batch=3) as run:
            model = network(name)
            model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), batches(11, 27))
            for _ in run.epochs(2):
                for batch in loader:
                    optimizer.zero_grad()
                    model(2 * batch[0])
                    run.accumulate(lambda part: F.cross_entropy(model(part[0]), part[1]), batch)
                    optimizer.step()
        return model.state_dict()

    assert_exact(script(comm), script(comm.Split(comm.rank)))


def body_fit_repeats_a_step_in_float16_on_all_workers(comm):
    def fit(comm):
        model = network().float()
        x, y = batches().dataset.tensors
        options = {"optimizer": "sgd", "lr": 0.002, "epochs": 2, "batch": 11, "amp": "fp16", "verbose": False}
        nnlo.fit(model, (x.float(), y), step=lambda *given: 16 * plain_entropy(*given), comm=comm, **options, **EXACT)
        return model.state_dict()

    torch.testing.assert_close(fit(comm), fit(comm.Split(comm.rank)), atol=2e-3, rtol=0)


def body_another_mode_is_refused(comm):
    refusal = pytest.raises(OptionsError, match="give mode='allreduce'")
    with refusal, running(comm, mode="local", sync_batchnorm=True) as run:
        train(run, network(), batches(), loops.plain_sgd)
