"""Every loss of `torch.nn` trains as in one process, however its batches are cut."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.torch_losses import CLASSES, LOSSES, X, check_loss, smoothed


@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (0, {"micro_batch": 2}),
        (0, {"micro_batch": 1}),
        (3, {"split_batches": True, "micro_batch": 2}),
        (4, {"split_batches": True, "micro_batch": 1}),
    ],
)
def test_label_smoothing_counts_in_micro_batches_without_weight(ranks, options):
    check_loss(smoothed(), CLASSES, comm=VirtualWorld(ranks) if ranks else None, **options)


@pytest.mark.sampled(5)
@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_split_batches_give_the_weights_of_a_plain_loop(name):
    check_loss(*LOSSES[name], split_batches=True, comm=VirtualWorld(4))


def test_the_table_has_every_loss():
    has_parameters = {"AdaptiveLogSoftmaxWithLoss", "LinearCrossEntropyLoss"}  # these are layers of a model
    classes = {name for name in dir(nn) if name.endswith("Loss")} - has_parameters
    assert {name.split()[0] for name in LOSSES} == classes


@pytest.mark.parametrize("options", [{}, {"micro_batch": 1}])
def test_a_whole_batch_without_weight_changes_nothing_and_gets_a_warning(options):
    model = nn.Linear(4, 3).double()
    before = model.weight.detach().clone()
    data = (X, torch.zeros_like(CLASSES))
    settings = {"batch": 6, "epochs": 1, "optimizer": "sgd", "split_batches": True, "verbose": False}
    history = nnlo.fit(model, data, loss=smoothed(), comm=VirtualWorld(3), **settings, **options)
    assert torch.equal(model.weight, before)
    assert any("label smoothing" in warning for warning in history["warnings"])
