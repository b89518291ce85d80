"""Data that depend on who reads them train as in one process, with the options that the manual names."""

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, default_collate

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, network, running, train

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())

SAMPLES = 48
BATCH = 12
X = torch.arange(SAMPLES * 6.0).view(SAMPLES, 6).cos()
PAIRS = list(zip(X, torch.arange(SAMPLES) % 3, strict=True))


class Walk(Dataset):
    """Chooses its samples by a cursor."""

    position = 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        self.position += 1
        return PAIRS[(self.position - 1) % SAMPLES]


def mask(samples):
    x, y = default_collate(samples)
    return x * (torch.rand(x.shape) > 0.2), y


def train_in_loop(comm, loader, **options):
    with running(comm, split_batches=True, **options) as run:
        return train(run, network(), loader)


def train_by_fit(comm, loader, **options):
    model = network()
    options |= {"loss": "cross_entropy", "optimizer": "sgd", "epochs": 2, "split_batches": True, "verbose": False}
    nnlo.fit(model, loader, comm=comm, **options)
    return model.state_dict()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("way", "cure"), [("fit", "whole"), ("loop", "whole"), ("fit", "fixed")])
def body_a_random_collate_fn_is_cured(comm, way, cure):
    training = train_by_fit if way == "fit" else train_in_loop
    options = {"collate_whole": True} if cure == "whole" else {"micro_batch": 4, "fixed_micro_batches": True}
    expected = training(comm.Split(comm.rank), DataLoader(PAIRS, BATCH, collate_fn=mask), **options)
    torch.testing.assert_close(training(comm, DataLoader(PAIRS, BATCH, collate_fn=mask), **options), expected)


def body_a_cursor_is_cured(comm):
    weights = train_in_loop(comm, DataLoader(Walk(), BATCH), collate_whole=True)
    torch.testing.assert_close(weights, train(Alone(), network(), DataLoader(Walk(), BATCH)))
