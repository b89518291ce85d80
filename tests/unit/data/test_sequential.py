"""The loader of validations that holds a single window."""

import numpy as np
import pytest
import torch

import nnlo
from nnlo.data.batches import sequential
from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import SequentialOrder
from nnlo.data.plan import ProbeBatch

X = np.arange(14 * 16, dtype="float64").reshape(14, 16)
Y = np.arange(14, dtype="uint16")


class Counted(nnlo.Data):
    loads = 0

    def load_data(self, file):
        self.loads += 1
        return [X, X > 50], Y


@pytest.mark.parametrize(("large_bytes", "loads"), [(1, 3), (1 << 20, 1)], ids=["large", "small"])
def test_only_a_large_batch_that_is_asked_for_again_is_read_again(large_bytes, loads, monkeypatch):
    monkeypatch.setattr(sequential, "LARGE_BYTES", large_bytes)
    data = Counted(4)
    form = ProbeBatch([X, X > 50], Y).without_rows()
    order = SequentialOrder.of(14, 4, 16)
    loader = sequential.SequentialLoader(data, SampleIndex.of(["file"], [14]), order, form, torch.float32)
    for k in (3, 2, 0, 1, 1, 2, 2):
        batch = loader.read(0, k)
        rows = slice(4 * k, 4 * k + 4)
        assert batch.x[0].dtype == torch.float32
        assert batch.x[0].tolist() == X[rows].tolist()
        assert batch.x[1].tolist() == (X > 50)[rows].tolist()
        assert batch.y.tolist() == Y[rows].tolist()
        batch.x[0].zero_()
    assert data.loads == loads
    assert loader.read(0, 4) is None
