"""Files whose samples are not the rows of their datasets get a short error that names the manual's recipes."""

from pathlib import Path

import h5py
import numpy as np
import pytest
from torch import nn

import nnlo
from nnlo.errors import DataError

TITLE = "Other layouts of HDF5 files"
ROW = np.zeros(8, "f4")
ROWS = np.zeros((50, 8), "f4")
LABELS = np.zeros(50, "i8")
RAGGED = np.array([ROW[: 1 + number % 8] for number in range(50)], h5py.vlen_dtype(np.dtype("f4")))
#: The datasets of each file.
LAYOUTS = {
    "a file for each sample": [{"features": ROW, "labels": 1}] * 30,
    "the same with a label in an array": [{"features": ROW, "labels": [1]}] * 30,
    "a group for each sample": [{f"s{number}/x": ROW for number in range(100)}],
    "the same within a group": [{f"features/{number}/x": ROW for number in range(200)} | {"labels": LABELS}],
    "a dataset for each sample": [{f"features/{number}": ROW for number in range(50)} | {"labels": LABELS}],
    "offsets": [{"features": ROWS, "offsets": np.arange(0, 51, 5), "labels": LABELS[:10]}] * 12,
    "rows of variable length": [{"features": RAGGED, "labels": LABELS}] * 12,
    "labels in a second file": [{"features": ROWS}],
    "the same with both listed": [{"features": ROWS}, {"labels": LABELS}] * 12,
}


@pytest.mark.sampled(11)
@pytest.mark.parametrize("loss", ["sparse_categorical_crossentropy", None])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_error_is_short_and_names_the_recipes(layout, loss, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number, datasets in enumerate(LAYOUTS[layout]):
        with h5py.File(f"{number}.h5", "w") as file:
            file.update(datasets)
    with pytest.raises(DataError, match=TITLE) as caught:
        nnlo.fit(nn.Linear(8, 2), "*.h5", **({"loss": loss} if loss else {}))
    assert len(str(caught.value)) < 600


def test_the_manual_has_that_page():
    assert (Path(__file__).parents[3] / "docs/howto/layouts.md").read_text().startswith(f"# {TITLE}\n")
