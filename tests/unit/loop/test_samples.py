"""`run.samples` is the size of the batch that the script works on."""

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo


def test_a_validation_batch_is_not_taken_for_padding():
    model = torch.nn.Linear(1, 1)
    rows = torch.ones(7, 1)
    seen = []
    with nnlo.init(verbose=False) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        model, optimizer, train, val = run.prepare(model, optimizer, DataLoader(rows, 4), DataLoader(rows, 5))
        for _ in run.epochs(1):
            for loader in (train, val):
                for x in loader:
                    seen.append(run.samples)
                    if loader is train:
                        run.backward(model(x).mean())
                        optimizer.step()
            seen.append(run.samples)
    assert seen == [4, 3, 5, 2, 0]


@pytest.mark.parametrize(("kept_batches", "first_question"), [(1, 0), (3, 0), (1, 2)])
def test_batches_that_the_script_keeps_change_nothing(kept_batches, first_question):
    kept = []
    with nnlo.init(verbose=False) as run:
        for index, x in enumerate(run.prepare(DataLoader(torch.ones(12, 1), 5), train=False)):
            if index < kept_batches:
                kept.append(x)
            if index >= first_question:
                assert (run.samples, run.batch_index) == (len(x), index)
