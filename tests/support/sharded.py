"""A small language model, and its loop in plain torch and with torch's ways to distribute it."""

from __future__ import annotations

import signal
from contextlib import contextmanager

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from nnlo.loop.distributed.process_group import end_process_group
from tests.support import loops

WORDS = 7
#: The samples of all workers in a step.
JOINT_BATCH = 12


class Model(nn.Module):
    """With tied and frozen weights, recomputed activations, and a parameter that has no row for some workers."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.words = nn.Embedding(WORDS, 12)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(12, 12), nn.Tanh()) for _ in range(2))
        self.head = nn.Linear(12, WORDS)
        self.head.weight = self.words.weight
        self.gain = nn.Parameter(torch.ones(1))
        self.register_buffer("shift", torch.randn(12))
        self.blocks[0][0].bias.requires_grad = False
        self.double()
        for tensor in self.state_dict().values():  # random numbers differ in their last bits between machines
            tensor.mul_(64).round_().div_(64)

    def forward(self, tokens):
        x = self.words(tokens) + self.shift
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False)
        return self.head(x) * self.gain


def distribute(model, kind, workers):
    if kind == "plain":
        return model
    if kind == "ddp":
        return DistributedDataParallel(model)
    settings = {}
    if kind == "hybrid":
        settings["mesh"] = init_device_mesh("cpu", (2, workers // 2), mesh_dim_names=("replicate", "shard"))
    if kind == "columns":
        settings["shard_placement_fn"] = lambda parameter: Shard(parameter.ndim - 1)
    for block in model.blocks:
        fully_shard(block, **settings)
    return model if kind == "blocks" else fully_shard(model, **settings)


def texts(count):
    return torch.randint(WORDS, (count, 4), generator=torch.Generator().manual_seed(count))


def predict_next(model, batch):
    """The mean loss, and the number of tokens that it is the mean of."""
    labels = batch[:, 1:]
    return F.cross_entropy(model(batch[:, :-1]).mT, labels, ignore_index=0), (labels != 0).sum()


def whole_weights(model):
    state = getattr(model, "module", model).state_dict()
    return {name: one.full_tensor() if isinstance(one, DTensor) else one.clone() for name, one in state.items()}


@contextmanager
def running(comm=None, **options):
    """A run with a process group, which ends with it."""
    try:
        with loops.running(comm, **{"process_group": True, **options}) as run:
            yield run
    finally:
        end_process_group()
        if comm is None:  # the cache holds the ended group, whose destructor hangs in the fork of a later test
            getattr(torch._C, "_clear_DTensor_sharding_propagator_cache", lambda: None)()  # torch 2.6 has no such cache


def prepare(run, kind, samples=37):
    model = distribute(Model(), kind, run.num_workers)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05, foreach=False)
    loader = DataLoader(texts(samples), JOINT_BATCH // run.num_workers)
    return run.prepare(model, optimizer, loader, loops.halving(optimizer))


def train(run, kind, accumulation=1, stop=None, after_epoch=lambda model: None):
    """Two epochs, whose last step has one sample for all workers; returns the model."""
    model, optimizer, loader, scheduler = prepare(run, kind)
    for epoch in run.epochs(2):
        for index, batch in enumerate(loader):
            is_last = (epoch * len(loader) + getattr(run, "batch_index", index) + 1) % accumulation == 0
            with run.no_sync(not is_last):
                run.backward(*predict_next(model, batch))
            if is_last:
                nn.utils.clip_grad_norm_(getattr(model, "module", model).blocks.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
            if stop is not None and (epoch, index) == stop:
                signal.raise_signal(signal.SIGUSR1)
        scheduler.step()
        after_epoch(model)
    return model


def assert_equal_to_plain(weights, **settings):
    expected = train(loops.Alone(), "plain", **settings).state_dict()
    torch.testing.assert_close(weights, dict(expected), atol=1e-10, rtol=0)
