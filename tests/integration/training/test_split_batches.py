"""With split batches, any number of workers trains as one process does."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError


@pytest.mark.parametrize(
    "options",
    [
        {"mode": "downpour"},
        {"mode": "local"},
        {"mode": "dsgd"},
        {"data_split": "even"},
        {"scale": "auto"},
        {"n_processes": 2},
    ],
    ids=str,
)
def test_options_that_change_the_steps_are_refused(options):
    data = torch.zeros(8, 2), torch.zeros(8).long()
    with pytest.raises(OptionsError, match=f"split_batches.*{min(options)}"):
        nnlo.fit(nn.Linear(2, 2), data, split_batches=True, comm=VirtualWorld(3), **options)
