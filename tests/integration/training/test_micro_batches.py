"""`fit` with `micro_batch`, against plain torch on the whole batch."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.micro_batches import (
    SIZES,
    STEPS,
    Network,
    assert_exact,
    batches,
    dice,
    make_optimizer,
    train_plainly,
)


def fit(workers, model, data=None, **options):
    options = {"optimizer": make_optimizer, "epochs": 2, "split_batches": True, "micro_batch": 2, **options}
    SIZES.clear()
    return nnlo.fit(model, data or batches(), comm=VirtualWorld(1 + workers), verbose=False, **options)


def pairs(size=16):
    return DataLoader(TensorDataset(*batches().dataset.tensors[:2]), size)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("name", STEPS)
def test_a_step_gives_the_weights_and_numbers_of_the_whole_batch(name, workers):
    plain, model = Network(), Network()
    expected = train_plainly(plain, STEPS[name])
    history = fit(workers, model, step=STEPS[name], val_data=batches(35))
    last = history["epochs"][-1]
    assert max(SIZES) == 2
    assert_exact(model.state_dict(), plain.state_dict())
    assert {name: last[name] for name in expected} == pytest.approx(expected, rel=1e-9)
    result = STEPS[name](plain, next(iter(batches(35))))
    assert last["val_loss"] == pytest.approx((result["loss"] if isinstance(result, dict) else result).item(), rel=1e-9)
    assert not history.get("warnings")


class WithScalars(Network):
    def forward(self, x):
        output = self.layers(x)
        self.kept = output.square().mean()
        return output, self.temperature.exp(), output.abs().mean()


def with_scalars(outputs, labels):
    return dice(outputs[0] * outputs[1], labels) + outputs[2]


LOSSES = {
    "a named mean": (Network, "cross_entropy", F.cross_entropy),
    "dice": (Network, dice, dice),
    "a sum": (Network, nn.CrossEntropyLoss(reduction="sum"), nn.CrossEntropyLoss(reduction="sum")),
    "scalars": (WithScalars, with_scalars, with_scalars),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("name", LOSSES)
def test_a_loss_trains_and_validates_on_the_whole_batch(name, workers):
    kind, loss, function = LOSSES[name]
    plain, model = kind(), kind()
    expected = train_plainly(plain, lambda net, batch: function(net(batch[0]), batch[1]))
    last = fit(workers, model, pairs(), loss=loss, val_data=pairs(35), metrics=[])["epochs"][-1]
    assert max(SIZES) == 2
    assert_exact(model.state_dict(), plain.state_dict())
    assert last["loss"] == pytest.approx(expected["loss"], rel=1e-9)
    x, y = next(iter(pairs(35)))
    assert last["val_loss"] == pytest.approx(function(plain(x), y).item(), rel=1e-9)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "downpour", "synchronous": True},
        {"mode": "easgd", "optimizer": None},
        {"mode": "allreduce", "sync_every": 2},
        {"mode": "allreduce", "n_processes": 2},
        {"mode": "allreduce", "optimizer": "lbfgs", "optimizer_params": {"max_iter": 2}},
    ],
    ids=["downpour", "easgd", "sync_every", "teams", "closure"],
)
def test_any_mode_trains_as_without_the_option(options):
    models = [Network(), Network()]
    weights = {"class_weights": [1.0, 3.0, 0.5]} if "synchronous" in options else {"ignore_label": 1}
    for model, micro_batch in zip(models, (None, 3), strict=True):
        fit(
            4, model, pairs(8), split_batches=False, micro_batch=micro_batch, loss="cross_entropy", **weights, **options
        )
    assert max(SIZES) == 3
    assert_exact(*(model.state_dict() for model in models))


def test_the_second_pass_has_the_dropout_of_the_first():
    masks = []

    def step(model, batch):
        output = F.dropout(model(batch[0]), 0.5)
        masks.append((output != 0).flatten().tolist())
        output, labels = nnlo.gather((output, batch[1]))
        return dice(output + torch.randn_like(output), labels)

    fit(1, Network(), step=step, micro_batch=4, epochs=1)
    first, second = masks[-10:-6], masks[-5:-1]
    assert first == second
    assert masks[-6] == first[2]  # the run that verifies the gradient of the gathered rows
    assert len(set(map(tuple, first))) == 4


def test_batch_norm_gets_one_update_for_a_batch():
    model = Network(nn.BatchNorm1d(8))
    x = batches().dataset.tensors[0][:16]
    expected = 0.1 * model.layers[0](x).mean(0).detach()
    data = DataLoader(TensorDataset(x, torch.zeros(16).long()), 16)
    history = fit(1, model, data, loss=dice, micro_batch=4, epochs=1)
    assert "warnings" not in history
    assert_exact(model.layers[1].running_mean, expected)
    assert model.layers[1].num_batches_tracked == 1


def test_a_step_with_optimizers_is_refused():
    with pytest.raises(OptionsError, match="would step for each micro-batch"):
        fit(2, Network(), pairs(), step=lambda model, batch, optimizers: None)
