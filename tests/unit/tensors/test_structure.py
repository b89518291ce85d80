"""Batches of any structure."""

from __future__ import annotations

from collections import UserDict
from dataclasses import dataclass

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence

from nnlo.tensors.structure import count_samples, list_arrays, map_tensors, to_device

PACKED = pack_sequence([torch.ones(4), torch.ones(3)])


@dataclass(frozen=True)
class Frozen:
    values: object
    name: str = "kept"


class Graphs:
    num_graphs = 7

    def __init__(self):
        self.nodes = torch.ones(20)

    def to(self, device):
        self.nodes = self.nodes.to(device)


def test_mapping_keeps_the_classes_and_the_original():
    batch = (UserDict(a=[torch.ones(2)]), Frozen(torch.ones(3)), Graphs())
    doubled = map_tensors(batch, lambda tensor: 2 * tensor)
    assert [type(part) for part in doubled] == [UserDict, Frozen, Graphs]
    assert doubled[1].name == "kept"
    assert [int(tensor.sum()) for tensor in list_arrays(doubled)] == [4, 6, 40]
    assert [int(tensor.sum()) for tensor in list_arrays(batch)] == [2, 3, 20]


def test_objects_move_themselves():
    moved = to_device({"graphs": Graphs(), "packed": PACKED, "frozen": Frozen(torch.ones(1))}, "meta")
    assert [tensor.device.type for tensor in list_arrays(moved)] == ["meta", "meta", "cpu", "meta"]


@pytest.mark.parametrize(
    ("batch", "samples"),
    [
        ({"step": torch.tensor(1), "ids": torch.ones(5, 9)}, 5),
        ((torch.ones(9, 3), torch.ones(3)), 3),
        ((PACKED, torch.ones(7)), 2),
        (Graphs(), 7),
        ("text", 1),
    ],
)
def test_counting_samples(batch, samples):
    assert count_samples(batch) == samples
