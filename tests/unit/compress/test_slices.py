"""A slice that is cut from an encoded vector decodes to its part of the whole."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from nnlo.compress import CodecSpec
from nnlo.compress.base import SliceableCodec
from nnlo.tensors.flat import Layout
from nnlo.tensors.slices import LayoutSlice, split_layout

LAYOUT = Layout.of(nn.Sequential(nn.Linear(7, 5), nn.Linear(5, 3)))


@pytest.mark.parametrize("name", ["bf16", "sign", "bins:bits=3", "bins:bits=16", "qsgd:levels=300", "topk:ratio=0.1"])
@pytest.mark.parametrize(("start", "stop"), [(0, 3), (3, 41), (35, 40), (41, 58)])
def test_a_cut_decodes_to_its_part(name: str, start: int, stop: int) -> None:
    spec = CodecSpec.of(name)
    part = LayoutSlice.of(LAYOUT, start, stop)
    assert spec is not None
    codec, own = spec.build(LAYOUT), spec.build(part.layout)
    assert isinstance(codec, SliceableCodec) and isinstance(own, SliceableCodec)
    memory, whole = torch.zeros(codec.nbytes, dtype=torch.uint8), codec.room()
    codec.encode(torch.arange(float(LAYOUT.numel)).sin(), memory, codec.init(0))
    codec.decode(memory, whole)

    decoder = own.as_slice_of(LAYOUT)
    message, decoded = torch.zeros(decoder.nbytes, dtype=torch.uint8), decoder.room()
    sent = codec.cut(memory, part, message)
    message[sent:] = 255
    decoder.decode(message, decoded)
    assert torch.equal(decoded, whole[start:stop])


@pytest.mark.parametrize(
    ("count", "keeps_tensors", "stops"),
    [(2, False, [32, 58]), (3, False, [16, 32, 58]), (2, True, [35, 58]), (9, True, [35, 40, 55, 58])],
)
def test_slices_are_nearly_equal(count: int, keeps_tensors: bool, stops: list[int]) -> None:
    slices = split_layout(LAYOUT, count, keeps_tensors)
    assert [part.stop for part in slices] == stops
    assert [part.layout.numel for part in slices] == [part.stop - part.start for part in slices]
