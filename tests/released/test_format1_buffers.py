"""Checkpoints of format 1 resume, although their buffer vector and their digest include constant buffers."""

import pytest
import torch
from safetensors.torch import load_file

from tests.released.format1_buffers import ARCHIVE, MODES, train
from tests.released.trainings import unpack


@pytest.mark.parametrize("mode", MODES)
def test_a_checkpoint_with_constant_buffers_resumes_twice(mode, tmp_path):
    unpack("format1_buffers", ".", tmp_path, ARCHIVE.parent)
    for epochs in (2, 3):
        manager = train(mode, epochs, checkpoint=tmp_path / mode, restore="auto")
        assert manager.restored
    torch.testing.assert_close(dict(manager.model.state_dict()), load_file(tmp_path / f"{mode}.safetensors"))
