"""The code of docs/howto/deploy.md runs where nnlo cannot be imported, and computes what --predict writes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest

from tests.support.driving import write_h5
from tests.support.pages import Reader, blocks_of

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "howto" / "deploy.md"
WITHOUT_NNLO = """
import sys
sys.modules["nnlo"] = None
"""
SAVE_RESULTS = """
with h5py.File("longer.h5") as file:
    longer = torch.from_numpy(centre(file["features"][:])).float()
from_longer = torch.export.load("any_length.pt2").module()(longer).detach()
np.savez("results", weights=from_weights, onnx=from_onnx, export=from_export.detach(), longer=from_longer)
np.save("keras", from_keras)
"""


def predict(reader, model, file):
    flags = f"--model {model}.py --weights {model}_a_weights.pt --predict {file}.h5 --output {model}"
    assert reader.run(f"TrainingDriver {flags}") == 0, reader.said
    with h5py.File(f"{model}/{file}_predictions.h5") as predictions:
        return predictions["predictions"][:]


def test_each_way_gives_the_outputs_of_predict(tmp_path, monkeypatch):
    pytest.importorskip("onnxruntime")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.reporting.files.draw_curves", lambda history, path: False)  # slower than the training
    blocks = blocks_of(PAGE.read_text())
    make_data, *uses = [block for block in blocks if block.language == "python" and not block.title]
    reader = Reader(tmp_path)
    np.random.seed(0)
    try:
        for block in blocks:
            if block not in uses:
                reader.do(block, f"{PAGE.name}:{block.line}", {})
        reader.check_warnings()
        write_h5("longer.h5", features=np.random.normal(100, 1, size=(3, 17, 4)))
        expected = dict.fromkeys(["weights", "onnx", "export"], predict(reader, "net", "data"))
        expected["longer"] = predict(reader, "net", "longer")
        expected_of_keras = predict(reader, "pooled", "data")
    finally:
        sys.modules.pop("net", None)  # which pooled.py has imported

    same_data = "import numpy; numpy.random.seed(0)"
    script = "\n".join([WITHOUT_NNLO, same_data, make_data.text, *(block.text for block in uses), SAVE_RESULTS])
    environment = {name: value for name, value in os.environ.items() if name != "KERAS_BACKEND"}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True, timeout=240)

    results = np.load("results.npz")
    for name, outputs in expected.items():
        np.testing.assert_allclose(results[name], outputs, atol=1e-5, err_msg=name)
    np.testing.assert_allclose(np.load("keras.npy"), expected_of_keras, atol=1e-5)
