"""A DataLoader subclass whose generator is seeded by the rank trains as if all ranks had the seed of rank 0."""

import pytest
import torch
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

import nnlo
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(3,), seconds=60, others=())

X = torch.linspace(-1, 1, 72).view(24, 3)
SAMPLES = TensorDataset(X, X.sum(1, keepdim=True).sin())


class Doubling(DataLoader):
    def _get_iterator(self):
        return ((2 * x, y) for x, y in super()._get_iterator())


def make_loader(holder, seed):
    generator = torch.Generator().manual_seed(seed)
    if holder == "loader":
        return Doubling(SAMPLES, 6, shuffle=True, generator=generator)
    return Doubling(SAMPLES, 6, sampler=SubsetRandomSampler(range(len(X)), generator))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("holder", ["loader", "sampler"])
@pytest.mark.parametrize(
    "options", [{"split_batches": True}, {"mode": "allreduce"}, {"synchronous": True}], ids=["split", "turns", "server"]
)
def body_the_order_is_that_of_the_first_rank(comm, holder, options):
    results = []
    for seed in (7, 7 + comm.rank):
        torch.manual_seed(0)
        model = torch.nn.Linear(3, 1)
        loaders = make_loader(holder, seed), make_loader(holder, seed + 10)
        history = nnlo.fit(model, *loaders, loss="mse", epochs=2, seed=0, comm=comm, verbose=False, **options)
        if comm.rank == 0:
            assert history["epochs"][-1]["samples"] == 2 * len(X)
            loss = torch.nn.functional.mse_loss(model(2 * X), SAMPLES.tensors[1]).item()
            assert history["epochs"][-1]["val_loss"] == pytest.approx(loss, rel=1e-5)
        results.append(model.state_dict())
    torch.testing.assert_close(*results)
