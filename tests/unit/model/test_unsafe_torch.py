"""The warning for weights files that an old torch cannot load safely."""

from unittest.mock import patch

import pytest
import torch
from safetensors.torch import save_file

from nnlo.model import weight_files as weights


@pytest.mark.parametrize(
    ("version", "name", "warnings"),
    [("2.6.0", "w.pt", 1), ("2.9.1+cpu", "w.bin", 1), ("2.10.0+cpu", "w.pt", 0), ("2.6.0", "w.safetensors", 0)],
)
def test_a_pickled_file_warns_once_below_torch_2_10(version, name, warnings, tmp_path, monkeypatch):
    save = save_file if name.endswith(".safetensors") else torch.save
    save({"weight": torch.ones(2)}, tmp_path / name)
    monkeypatch.setattr(torch, "__version__", version)
    with patch.object(weights, "LOG") as log:
        for _ in range(2):
            assert weights._read_state_dict(tmp_path / name)["weight"].tolist() == [1, 1]
    assert log.warning.call_count == warnings
