"""Rank 0's model reaches the others in their own memory, in pieces of bounded size."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import OptionsError
from nnlo.manager import sharing


class Mixed(nn.Module):
    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.table = nn.Embedding(300, 101)
        self.head = nn.Linear(101, 300)
        self.head.weight = self.table.weight
        self.half_layer = nn.Linear(3, 5).bfloat16()
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        self.register_buffer("count", torch.tensor(seed))
        self.register_buffer("empty", torch.zeros(0, 3))
        self.register_buffer("mask", torch.rand(seed + 2) > 0.5, persistent=False)
        self.register_buffer("sparse", torch.randn(2, 2).to_sparse())
        self.note = {"seed": seed}

    def get_extra_state(self):
        return self.note

    def set_extra_state(self, state):
        self.note = state


def broadcast(models):
    VirtualWorld(len(models)).run(lambda group: sharing.broadcast_model(group, models[0], models[group.rank]))


def test_a_model_arrives_in_place_and_in_pieces(monkeypatch):
    sizes = []
    gather = VirtualTransport.all_gather_bytes
    monkeypatch.setattr(VirtualTransport, "all_gather_bytes", lambda *call: sizes.append(len(call[1])) or gather(*call))
    monkeypatch.setattr(sharing, "PIECE_BYTES", 5000)
    models = [Mixed(seed) for seed in range(3)]
    addresses = [parameter.data_ptr() for parameter in models[2].parameters()]
    broadcast(models)
    for model in models:
        torch.testing.assert_close(model.state_dict(), Mixed(0).state_dict(), rtol=0, atol=0)
        assert torch.equal(model.mask, Mixed(0).mask)
    assert [parameter.data_ptr() for parameter in models[2].parameters()] == addresses
    assert max(sizes) < 10_000
    assert sum(sizes) < 1.2 * models[0].table.weight.nbytes  # tied weights travel once


def test_a_model_of_another_shape_is_refused():
    with pytest.raises(OptionsError, match="differs from the model of rank 0"):
        broadcast([nn.Linear(2, 3), nn.Linear(2, 4)])
