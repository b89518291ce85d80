"""`fit` with `sync_batchnorm`, against plain torch."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE, warn_once
from tests.support.norms import LAYERS, assert_exact, assert_plain, batches, network, penalize_gradient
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


def test_a_layer_that_stays_in_eval_mode_gets_no_warning(caplog):
    class Frozen(nn.BatchNorm1d):
        def train(self, mode=True):
            return super().train(False)

    fit(nn.Sequential(nn.Linear(6, 3), Frozen(3)).double(), sync_batchnorm=None)
    assert "sync_batchnorm" not in caplog.text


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
    ("options", "fix"),
    [
        ({"split_batches": False}, "give mode='allreduce'"),
        ({"amp": "fp16"}, "give amp='bf16'"),
        ({"optimizer": lambda model: torch.optim.LBFGS(model.parameters()), "lr": None}, "needs no closure"),
    ],
)
def test_the_option_is_refused_where_it_cannot_be_kept(options, fix):
    x, y = batches().dataset.tensors
    with pytest.raises(OptionsError, match=f"sync_batchnorm.*{fix}"):
        fit(network().float(), (x.float(), y), batch=11, sync_batchnorm=True, **options)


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
    fit(nn.Sequential(nn.Linear(6, 3), Centred(3)).double())
    assert caplog.text.count("Centred does not call F.batch_norm") == 1
