"""`get_worker_info` answers in the thread in which autograd repeats a checkpointed `forward` on a device."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import nnlo


class Checkpointed(nn.Sequential):
    def __init__(self, answers, is_reentrant):
        super().__init__(nn.Linear(4, 4), nn.Linear(4, 2))
        self.note = lambda: answers.append(nnlo.get_worker_info())
        self.is_reentrant = is_reentrant

    def block(self, x):
        self.note()
        return self[1](x).tanh()

    def forward(self, x):
        return checkpoint(self.block, self[0](x), use_reentrant=self.is_reentrant)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_a_repeated_forward_has_the_step_of_the_first(device, is_reentrant):
    answers = []
    data = torch.randn(32, 4), torch.arange(32) % 2
    nnlo.fit(Checkpointed(answers, is_reentrant), data, epochs=1, batch=8, device=device.type, verbose=False)
    assert None not in answers
    assert [info.step for info in answers[-8:]] == [0, 0, 1, 1, 2, 2, 3, 3]
    assert nnlo.get_worker_info() is None
