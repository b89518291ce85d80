"""Checkpoints of format 1 resume, although their buffer vector and their digest include constant buffers."""

import pytest
import torch
from safetensors.torch import load_file

from tests.released.format1_buffers import ARCHIVE, MODES, Waves, train
from tests.released.trainings import unpack


@pytest.mark.parametrize("mode", MODES)
def test_a_checkpoint_with_constant_buffers_resumes_twice(mode, tmp_path):
    unpack("format1_buffers", ".", tmp_path, ARCHIVE.parent)
    for epochs in (2, 3):
        manager = train(mode, epochs, checkpoint=tmp_path / mode, restore="auto")
        assert manager.restored
    found = dict(manager.model.state_dict())
    expected = load_file(tmp_path / f"{mode}.safetensors")
    if mode != "allreduce":
        # The release counted the 3 steps of an epoch, and a resumed run counts its 6 batches. So 6 more batches have
        # moved the statistics towards those of the layer's inputs, which no weight changes.
        inputs = [manager.model.prepare(torch.from_numpy(x)) for x, _ in Waves(8).generate_data()]
        for name, measure in (("norm.running_mean", torch.mean), ("norm.running_var", torch.var)):
            limit = torch.stack([measure(batch, dim=0) for batch in inputs]).mean(0)
            torch.testing.assert_close(found.pop(name), limit.lerp(expected.pop(name), 0.9**6), atol=0.05, rtol=0.02)
        expected["norm.num_batches_tracked"] += 6
    torch.testing.assert_close(found, expected)
