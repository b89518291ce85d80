"""Roles hold no reference cycles, so their shared memory and files are freed without a garbage collection."""

import gc

import pytest
import torch
from torch import nn

from nnlo import Algo, fit
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Rows, labelled, on_one_host, train_here


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("world", "options", "arguments"),
    [
        (VirtualWorld, {}, {"num_masters": 3}),
        (VirtualWorld, {"compress_down": "fp16"}, {"num_processes": 2}),
        (on_one_host, {}, {}),
        (on_one_host, {"synchronous": True}, {}),
        (VirtualWorld, {"mode": "allreduce", "bucket_mib": 1e-5}, {}),
        (VirtualWorld, {"mode": "allreduce", "bucket_mib": 1e-5, "compress": "fp16"}, {}),
        (VirtualWorld, {"mode": "allreduce", "compress": "sign"}, {}),
        (VirtualWorld, {"mode": "allreduce", "compress": "powersgd"}, {}),
        (VirtualWorld, {}, {"num_servers": 2}),
        (VirtualWorld, {"mode": "dsgd"}, {}),
    ],
)
@pytest.mark.slow
def test_no_part_of_a_role_waits_for_the_garbage_collector(world, options, arguments, tmp_path):
    data = Rows(*labelled(24), 4)
    algo = Algo("sgd", **options)
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        train_here(world(5), data, algo, lambda: nn.Linear(8, 4), val=data, checkpoint=tmp_path, **arguments)
        gc.collect()
        kinds = {type(garbage) for garbage in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    # The manager keeps the plan, and a virtual world its doorbells; both have cycles of their own.
    kept_by_others = {"ExchangePlan", "StepBarrier", "SharedStoreMemory"}
    assert {kind.__name__ for kind in kinds if str(kind.__module__).startswith("nnlo.roles")} <= kept_by_others


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
@pytest.mark.parametrize("optimizer", ["adamw", lambda model: torch.optim.AdamW(model.parameters())])
def test_no_copy_of_the_weights_outlasts_fit(mode, optimizer):
    model = nn.Linear(300, 300)
    data = (torch.randn(8, 300), torch.arange(8))
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        fit(model, data, data, epochs=1, batch=4, mode=mode, optimizer=optimizer, verbose=False)
        gc.collect()
        tensors = [garbage for garbage in gc.garbage if type(garbage) in (torch.Tensor, nn.Parameter)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    sizes = [tensor.untyped_storage().nbytes() for tensor in tensors if tensor.is_cpu]
    assert max(sizes, default=0) < model.weight.nbytes
