"""`fit` with `sync_batchnorm`, against plain torch."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE, warn_once
from tests.support.norms import LAYERS, Frozen, assert_exact, assert_plain, batches, network, penalize_gradient
from tests.support.plain_steps import SGD, plain_entropy, train_plain


def fit(model, loader=None, workers=3, **options):
    defaults = {**SGD, "split_batches": True, "comm": VirtualWorld(workers + 1)}
    nnlo.fit(model, loader or batches(), **{**defaults, **options})
    return model


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_sees_the_global_batch(name):
    model = fit(network(name))
    assert_exact(model.state_dict(), train_plain(network(name), batches(), plain_entropy).state_dict())
    assert_plain(model)


@pytest.mark.parametrize("name", ["twice", "far from 0"])
def test_a_device_may_lack_the_kernel_for_the_statistics(name, monkeypatch):
    def lack(*arguments):
        raise NotImplementedError("not currently implemented for the MPS device")

    monkeypatch.setattr(torch, "batch_norm_update_stats", lack)
    assert_exact(fit(network(name)).state_dict(), train_plain(network(name), batches(), plain_entropy).state_dict())


def test_a_subclass_of_tensor_stays_one_and_may_be_changed_in_place():
    class Tagged(torch.Tensor):
        pass

    def make():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3), nn.ReLU(inplace=True)).double()
        model[0].register_forward_pre_hook(lambda _, inputs: inputs[0].as_subclass(Tagged))
        model[2].register_forward_pre_hook(lambda _, inputs: kinds.add(type(inputs[0])))
        return model

    kinds = set()
    assert_exact(fit(make()).state_dict(), train_plain(make(), batches(), plain_entropy).state_dict())
    assert kinds == {Tagged}


def test_a_lazy_layer_sees_the_global_batch():
    def make():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 3), nn.LazyBatchNorm1d()).double()

    assert_exact(fit(make()).state_dict(), train_plain(make(), batches(), plain_entropy).state_dict())


def test_a_part_may_have_one_sample():
    expected = train_plain(network(), batches(3, 12), plain_entropy)
    assert_exact(fit(network(), batches(3, 12)).state_dict(), expected.state_dict())


def test_a_gradient_penalty_is_exact_with_unequal_parts():
    expected = train_plain(network(), batches(12, 24), penalize_gradient)
    model = fit(network(), batches(12, 24), step=penalize_gradient, batch_shares=[1, 3, 2])
    assert_exact(model.state_dict(), expected.state_dict())


def by_grad(model, x):
    return torch.func.grad(lambda x: model(x).tanh().sum())(x)


def by_jvp(model, x):
    return torch.func.jvp(model, (x,), (x.sin(),))[1]


def by_weights(model, x):
    """The input of the first layer does not depend on what is differentiated."""
    weight = model[1].weight
    output, pull_back = torch.func.vjp(lambda own: torch.func.functional_call(model, {"1.weight": own}, x), weight)
    return output * pull_back(output)[0].isfinite().all()


def by_vmap(model, x):
    return torch.func.vmap(model)(torch.stack([x, x.sin()])).sum(0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("derive", [by_grad, by_weights, by_jvp, by_vmap])
def test_torch_func_leads_through_a_layer(derive, caplog):
    def step(model, batch):
        return 0.1 * (derive(model, batch[0])[:, :3] - batch[0][:, :3]).square().mean()

    def make():
        return torch.func.replace_all_batch_norm_modules_(network())

    expected = train_plain(make(), batches(), step)
    assert_exact(fit(make(), step=step).state_dict(), expected.state_dict())
    assert ("whole" in caplog.text) == (derive in (by_jvp, by_vmap))


@pytest.mark.parametrize("kind", [Frozen, nn.BatchNorm1d])
def test_frozen_layers_keep_their_statistics_and_the_batches_divided(kind, caplog):
    model = fit(nn.Sequential(nn.Linear(6, 3), kind(3).eval()).double())
    assert_exact(dict(model[1].named_buffers()), dict(kind(3).double().named_buffers()))
    assert "whole" not in caplog.text and "batchnorm" not in caplog.text


def test_a_model_that_arrives_in_eval_mode_is_not_taken_for_frozen():
    assert_exact(fit(network().eval()).state_dict(), train_plain(network(), batches(), plain_entropy).state_dict())


def test_a_layer_that_a_step_unfreezes_sees_the_global_batch():
    def make():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3).eval()).double()
        model.register_buffer("steps", torch.tensor(0))
        return model

    def step(model, batch):
        model[1].training = bool(model.steps.add_(1) > 1)
        return plain_entropy(model, batch)

    assert_exact(fit(make(), step=step).state_dict(), train_plain(make(), batches(), step).state_dict())


@pytest.mark.parametrize("options", [{}, {"micro_batch": 4}])
def test_a_layer_that_a_callback_unfreezes_trains_as_in_one_process(options):
    class Thawing(nn.Sequential):
        changing_state = ("1",)
        is_thawed = False

        def forward(self, x):
            self[1].train(self.training and self.is_thawed)
            return super().forward(x)

    class Thaw(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            self.manager.model.is_thawed = True

    def train(**ranks):
        torch.manual_seed(0)
        model = Thawing(nn.Linear(6, 3), nn.BatchNorm1d(3).eval()).double()
        return fit(model, callbacks=[Thaw()], **{"epochs": 3, **options, **ranks}).state_dict()

    alone = train(comm=None)
    assert alone["1.num_batches_tracked"] > 0
    assert_exact(train(), alone)


def test_the_option_runs_in_one_process():
    model = fit(network(), comm=None, split_batches=False, sync_batchnorm=True)
    assert_exact(model.state_dict(), train_plain(network(), batches(), plain_entropy).state_dict())


def test_a_copy_within_a_step_is_plain():
    copies = []

    def step(model, batch):
        copies.append(copy.deepcopy(model))
        return F.cross_entropy(model(batch[0]), batch[1])

    fit(network(), step=step)
    assert_plain(copies[-1])


@pytest.mark.parametrize(
    ("options", "fix"), [({}, "give mode='allreduce'"), ({"micro_batch": 4}, "drop `micro_batch`")]
)
def test_without_split_batches_the_option_is_refused_where_it_cannot_be_kept(options, fix):
    with pytest.raises(OptionsError, match=f"sync_batchnorm.*{fix}"):
        fit(network(), split_batches=False, mode="downpour", sync_batchnorm=True, **options)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["plain", "subclass of SyncBatchNorm", "no momentum"])
@pytest.mark.parametrize(("size", "option"), [(3, None), (4, True), (16, None)])
def test_workers_get_whole_micro_batches(name, size, option):
    expected = fit(network(name), comm=None, split_batches=False, micro_batch=size)
    assert_exact(fit(network(name), micro_batch=size, sync_batchnorm=option).state_dict(), expected.state_dict())


def test_a_single_micro_batch_updates_a_checkpointed_layer_like_several():
    expected = fit(network("checkpointed"), batches(12, 24), comm=None, split_batches=False, micro_batch=4)
    assert_exact(fit(network("checkpointed"), batches(12, 24), micro_batch=4).state_dict(), expected.state_dict())


@pytest.mark.slow
def test_a_compiled_model_may_break_its_graph_at_the_layers(caplog):
    expected = train_plain(network(), batches(), plain_entropy)
    step = torch.compile(plain_entropy, backend="aot_eager")
    assert_exact(fit(network(), step=step).state_dict(), expected.state_dict())
    torch.compiler.reset()
    step = torch.compile(plain_entropy, backend="eager", fullgraph=True)
    assert_exact(fit(network(), step=step).state_dict(), expected.state_dict())
    assert "drop fullgraph=True" in caplog.text


def test_a_closure_gets_the_batch_whole(caplog):
    options = {"optimizer": lambda model: torch.optim.LBFGS(model.parameters(), 0.1, max_iter=3), "lr": None}
    expected = fit(network(), comm=None, split_batches=False, **options)
    assert_exact(fit(network(), **options).state_dict(), expected.state_dict())
    assert caplog.text.count("BatchNorm cannot wait for the other workers") == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("gathers", [False, True])
def test_workers_repeat_a_step_in_float16_together(gathers, caplog):
    """The loss overflows at the first scales. It does so again in the last batch, which only one worker has."""

    def step(model, batch):
        output, labels, factors = (nnlo.gather if gathers else tuple)((model(batch[0]), *batch[1:]))
        return (factors * F.cross_entropy(output, labels, reduction="none")).mean()

    x, y = batches().dataset.tensors
    loader = DataLoader(TensorDataset(x.float(), y, torch.tensor([4.0] * 22 + [64.0] * 3)), 11)
    plain = network().float()
    optimizer = torch.optim.SGD(plain.parameters(), 0.002)
    for batch in [*loader, *loader]:
        optimizer.zero_grad()
        (batch[2] * F.cross_entropy(plain(batch[0]), batch[1], reduction="none")).mean().backward()
        optimizer.step()
    model = fit(network().float(), loader, step=step, amp="fp16", lr=0.002, epochs=2)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), atol=2e-3, rtol=0)
    assert "each batch whole" not in caplog.text


def test_false_keeps_each_part_by_itself():
    models = [fit(network(name), sync_batchnorm=False) for name in ("subclass", "subclass of SyncBatchNorm")]
    assert_exact(*(model.state_dict() for model in models))


@pytest.mark.parametrize("option", [None, True])
def test_a_model_without_such_a_layer_gets_no_warning(option, caplog):
    fit(nn.Linear(6, 3).double(), sync_batchnorm=option)
    assert "BatchNorm" not in caplog.text


def test_a_layer_with_statistics_of_its_own_is_warned_of(caplog):
    class Centred(nn.BatchNorm1d):
        def forward(self, x):
            return (x - x.mean(0)) * self.weight + self.bias

    warn_once.cache_clear()
    WARNED_ONCE.clear()
    fit(nn.Sequential(nn.Linear(6, 3), Centred(3)).double(), gather_loss=False)  # else it is computed whole
    assert caplog.text.count("Centred does not call F.batch_norm") == 1
