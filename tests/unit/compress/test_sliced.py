"""Codecs for slices and for their means, at the edges of their range."""

import pytest
import torch

from nnlo.compress import Compressor
from nnlo.compress.bins import WIDTHS, FittedBins
from nnlo.compress.sliced import SlicedCodec
from tests.support.codecs import ALL, codec_of, layout_of, random_vector, through


@pytest.mark.parametrize("text", ALL)
def test_adding_is_decoding_and_adding(text):
    layout = layout_of()
    codec = codec_of(text, layout)
    memory = torch.zeros(codec.nbytes, dtype=torch.uint8)
    codec.encode(random_vector(layout), memory, codec.init(5))
    total = random_vector(layout, 1)
    expected = total.add(through(codec, random_vector(layout)), alpha=0.3)
    codec.add_decoded(memory, total, 0.3)
    assert torch.equal(total, expected)


@pytest.mark.parametrize("count", [3, 7, 12])
def test_slices_cover_a_vector_with_empty_and_tiny_tensors(count):
    layout = layout_of([(0,), (1,), (0,), (), (10,), (0,)])
    sliced = SlicedCodec.of(codec_of("bins:bits=16", layout), count)
    vector = random_vector(layout)
    assert [len(part) > 0 for part in sliced.split(vector)] == [True] * count
    torch.testing.assert_close(through(sliced, vector), vector, rtol=0, atol=1e-4)


@pytest.mark.parametrize("bits", WIDTHS)
@pytest.mark.parametrize("size", [0.0, 2.0**-100, 2.0**120])
def test_fitted_bins_scale_with_their_vector(size, bits):
    codec = FittedBins(layout_of([(0,), (50,)]), bits)
    vector = random_vector(codec.layout)
    assert torch.equal(through(codec, vector * size), through(codec, vector) * size)


@pytest.mark.parametrize("bits", WIDTHS)
def test_slow_feedback_loses_nothing(bits):
    codec = FittedBins(layout_of([(200,)], torch.float64), bits)
    compressor = Compressor(codec, True, 0)
    vector = random_vector(codec.layout) ** 3
    total = torch.zeros_like(vector)
    for _ in range(300):
        compressor.encode(vector, torch.zeros(codec.nbytes, dtype=torch.uint8))
        total += compressor.sent
    torch.testing.assert_close(total + compressor.state["residual"] / codec.feedback_rate, 300 * vector)
    assert (total / 300 - vector).norm() < 0.1 * vector.norm()
