"""The scheme that is chosen for a codec keeps bytes and memory within their bounds."""

from types import SimpleNamespace

import pytest

from nnlo.roles.compute.device_link import CpuLink
from nnlo.roles.peers.encoded.reducer import EncodedReducer
from nnlo.roles.peers.encoded.schemes import choose_mean
from nnlo.runtime.memory import zeros
from tests.support.codecs import ALL, codec_of, layout_of
from tests.support.growth import held_bytes, most_bytes


@pytest.mark.parametrize("text", [text for text in (*ALL, "topk", "topk:ratio=0.5") if "powersgd" not in text])
@pytest.mark.parametrize("workers", [2, 3, 7, 64])
def test_the_bounds_hold_with_many_small_tensors_in_one_place(workers, text):
    codec = codec_of(text, layout_of([(16,)] * 60 + [(300, 301)]))
    link = CpuLink(SimpleNamespace(rank=1, size=workers, alloc=zeros, background=None), None)
    reducer = EncodedReducer(choose_mean(link, codec, True, 0), True, 0)
    assert reducer.bytes_up <= most_bytes(text, codec, workers)
    assert held_bytes(reducer) <= 3 * 4 * codec.layout.numel
