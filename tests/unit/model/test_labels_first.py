"""The warning of a loss that is written with the labels first."""

from functools import partial

import pytest
import torch
from torch import nn

import nnlo


def squared(y_true, y_pred, power=2):
    return ((y_true - y_pred) ** power).mean()


class Squared(nn.Module):
    def forward(self, target, output):
        return squared(target, output)


@pytest.mark.parametrize(
    ("loss", "written"),
    [
        (squared, ["(y_true, y_pred)"]),
        (partial(squared, power=4), ["(y_true, y_pred)"]),
        (Squared(), ["(target, output)"]),
        (lambda y_pred, y_true: squared(y_true, y_pred), []),
        (nn.MSELoss(), []),
    ],
)
def test_a_loss_with_the_labels_first_gets_a_warning(loss, written):
    data = torch.ones(4, 1), torch.ones(4, 1)
    warnings = nnlo.fit(nn.Linear(1, 1), data, loss=loss, epochs=1, verbose=False).get("warnings", [])
    assert len(warnings) == len(written)
    assert all(names in warning for names, warning in zip(written, warnings, strict=True))
