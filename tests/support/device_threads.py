"""A program for mpirun -np 3, with a device as its argument: backward passes that communicate, against plain torch.

The workers exchange by MPI messages, so that the stand-in notices each exchange in the device's thread.
"""

import sys

import torch
from torch import nn
from torch.autograd import grad
from torch.utils.checkpoint import checkpoint

import nnlo
from tests.support import loops

OPTIONS = {"split_batches": True, "transport": "mpi", "collective_backend": "mpi"}


class Centred(nn.Module):
    def __init__(self, gather=nnlo.gather):
        super().__init__()
        self.gather = gather

    def forward(self, x):
        return x - self.gather(x).square().mean(0)


def with_penalty(model, batch):
    x = batch[0].clone().requires_grad_()
    (slopes,) = grad(model(x).sin().sum(), x, create_graph=True)
    return loops.classify(model, batch) + slopes.square().mean()


def with_attack(model, batch):
    x = batch[0].clone().requires_grad_()
    nnlo.gather(model(x)).sin().mean().backward()
    model.zero_grad()
    return loops.classify(model, (batch[0] + nn.functional.normalize(x.grad), batch[1]))


def with_checkpoint(model, batch):
    """The gather has no gradient, but runs again in the backward pass."""

    def forward(x):
        return model(x) * nnlo.gather(x).square().mean()

    return loops.classify(lambda x: checkpoint(forward, x, use_reentrant=False), batch)


def check_loop(comm, device, make_layer, loss, samples):
    plain = loops.Alone()
    expected = loops.train(plain, loops.network(make_layer(plain)), loops.batches(8, samples), loss=loss, epochs=1)
    with loops.running(comm, device=device, sync_batchnorm=True, **OPTIONS) as run:
        state = loops.train(run, loops.network(make_layer(run)), loops.batches(8, samples), loss=loss, epochs=1)
    torch.testing.assert_close(state, expected, check_device=False, atol=1e-4, rtol=1e-4)
    assert torch.autograd.is_multithreading_enabled()


def check_fit(comm, device, make_layer, loss, samples):
    plain = loops.Alone()
    expected = loops.train(plain, loops.network(make_layer(plain)), loops.batches(8, samples), loss=loss, epochs=1)
    model = loops.network(make_layer(nnlo))
    options = {"optimizer": loops.momentum_sgd, "epochs": 1, "sync_batchnorm": True, "verbose": False, **OPTIONS}
    nnlo.fit(model, loops.batches(8, samples), step=loss, comm=comm, device=device, **options)
    torch.testing.assert_close(model.state_dict(), expected, check_device=False, atol=1e-4, rtol=1e-4)


def main(device):
    if device == "standin":
        import tests.support.standin  # noqa: F401
    from mpi4py import MPI

    cases = [  # of 11 samples, the last batch leaves two workers without any
        (lambda _: nn.BatchNorm1d(8), with_penalty, 11),
        (lambda _: nn.BatchNorm1d(8), with_attack, 11),
        (lambda _: Centred(), with_penalty, 11),
        (lambda _: nn.Identity(), with_checkpoint, 16),
    ]
    for case in cases:
        check_loop(MPI.COMM_WORLD, device, *case)
        check_fit(MPI.COMM_WORLD, device, *case)
    check_loop(MPI.COMM_WORLD, device, lambda run: Centred(run.gather), with_penalty, 11)


if __name__ == "__main__":
    main(sys.argv[1])
