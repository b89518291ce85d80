"""Levels on the wire: every one of them comes back, in exactly the bytes that they take."""

from __future__ import annotations

import pytest
import torch

from nnlo.compress.levels import LevelSettings, PackedLevels
from tests.support.voting import layout, through


@pytest.mark.parametrize("zeros", [False, True])
@pytest.mark.parametrize("bits", range(1, 17))
def test_all_levels_come_back(bits: int, zeros: bool) -> None:
    most = 2 ** (bits - 1)
    held = [level for level in range(-most, most + 1) if level or zeros]
    vector = torch.tensor([*held, *held[:3]], dtype=torch.float32)
    codec = PackedLevels(LevelSettings(most=most, zeros=zeros), layout(len(vector)))
    before = vector.clone()
    assert torch.equal(through(codec, vector), vector) and torch.equal(vector, before)
    assert codec.nbytes == -(-len(vector) * (bits + zeros) // 8)
    whole = vector.to(codec.room().dtype)
    assert torch.equal(through(codec, whole, codec.room()), whole) and torch.equal(whole, before)


def test_levels_of_float64() -> None:
    vector = torch.tensor([-4, -1, 0, 3, 4], dtype=torch.float64)
    assert torch.equal(through(PackedLevels(LevelSettings(most=4), layout(5, torch.float64)), vector), vector)


@pytest.mark.parametrize(
    ("most", "zeros"), [(1, False), (1, True), (4, True), (4, False), (128, False), (2**15, False)]
)
def test_long_vectors_are_read_as_small_integers_too(most: int, zeros: bool) -> None:
    vector = torch.randint(-most, most + 1, (140_003,), generator=torch.Generator().manual_seed(0)).float()
    vector[vector == 0] = 0.0 if zeros else most
    codec = PackedLevels(LevelSettings(most=most, zeros=zeros), layout(len(vector)))
    memory, whole = torch.zeros(codec.nbytes, dtype=torch.uint8), codec.room()
    codec.encode(vector, memory, {})
    codec.decode(memory, whole)
    assert not whole.is_floating_point() and torch.equal(whole.float(), vector)
    assert torch.equal(through(codec, vector), vector)
