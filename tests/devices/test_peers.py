"""Peers on a device train as on the CPU, and a round blocks once and moves nothing but its exchange."""

from functools import partial

import pytest
import torch
from torch import nn

from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.runtime.rng import has_random_draws, isolated_rng
from tests.support.device_jobs import launch_on_devices
from tests.support.peer_runs import (
    BUFFER_BYTES,
    COLLECTIVES,
    INNER,
    SUMMAND_BYTES,
    SUMS_BYTES,
    VECTOR_BYTES,
    assert_same,
    count_exchange,
    run,
)

SETUPS = COLLECTIVES | {
    "fp16 buckets": {"mode": "allreduce", "compress": "fp16", "bucket_mib": 1e-6},
    "sync-every": {"mode": "allreduce", "sync_every": 2},
    "sign": {"mode": "sign", "exchange": "collective", "lr": 0.01},
    "lbfgs": {"mode": "allreduce", "optimizer": "lbfgs", "max_iter": 2},
    "dsgd": {"mode": "dsgd", "sync_every": 2},
    "dsgt": {"mode": "dsgt"},
    "choco": {"mode": "choco", "compress": "fp16"},
    "local fp16": {"mode": "local", "sync_every": 2, "compress": "fp16", **INNER},
}
three_ranks = partial(VirtualWorld, 3)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("setup", SETUPS)
def test_the_result_is_that_of_the_cpu(setup, device):
    there, here = (run(three_ranks(), place, SETUPS[setup]) for place in (device, "cpu"))
    assert there.history["devices"] == [str(device)] * 3
    assert_same(there, here)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("setup", ["allreduce", "buckets", "local", "fp16", "fp16 buckets", "powersgd", "vote", "dsgd"])
def test_an_update_that_is_not_finite_is_left_out_as_on_the_cpu(setup, device):
    there, here = (run(three_ranks(), place, SETUPS[setup], bad_row=20) for place in (device, "cpu"))
    assert there.last["refused"] > 0
    assert_same(there, here)


def test_estimates_follow_a_graph_that_changes(device):
    algo = {"mode": "choco", "compress": "fp16", "pairwise": True}
    assert_same(*(run(VirtualWorld(4), place, algo, 9) for place in (device, "cpu")))


class NoGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, x, weight):
        return x * weight

    @staticmethod
    def backward(context, gradient):
        return gradient, None


class PartlyTrained(nn.Linear):
    def __init__(self):
        super().__init__(8, 4)
        self.gain = nn.Parameter(torch.ones(4))

    def forward(self, x):
        return NoGradient.apply(super().forward(x), self.gain)


def test_a_bucket_waits_for_the_mark_of_a_missing_gradient(device):
    algo = {"mode": "allreduce", "bucket_mib": 1e-6, "weight_decay": 0.5}
    there = run(three_ranks(), device, algo, make=PartlyTrained)
    assert there.state["gain"].tolist() == [1.0] * 4


@pytest.mark.parametrize(
    ("setup", "down", "up"),
    [
        ("allreduce", VECTOR_BYTES + BUFFER_BYTES + 1, VECTOR_BYTES + BUFFER_BYTES),
        ("buckets", VECTOR_BYTES + BUFFER_BYTES + 2, VECTOR_BYTES + BUFFER_BYTES),
        ("sync-every", VECTOR_BYTES + BUFFER_BYTES + 1, VECTOR_BYTES + BUFFER_BYTES),
        ("local", VECTOR_BYTES + SUMMAND_BYTES + 1, VECTOR_BYTES + SUMMAND_BYTES),
        ("local fp16", VECTOR_BYTES / 2 + SUMMAND_BYTES + 1, VECTOR_BYTES / 2 + SUMMAND_BYTES),
        ("dsgd", VECTOR_BYTES + SUMMAND_BYTES + 2, VECTOR_BYTES + SUMMAND_BYTES),
        ("dsgt", 2 * VECTOR_BYTES + SUMMAND_BYTES + 2, 2 * VECTOR_BYTES + SUMMAND_BYTES),
        ("choco", VECTOR_BYTES / 2 + SUMMAND_BYTES + 2, VECTOR_BYTES / 2 + SUMMAND_BYTES),
    ],
)
def test_an_exchange_through_the_host_is_one_vector_each_way(setup, down, up, device, count):
    added = count_exchange(count, three_ranks, device, SETUPS[setup], 2)
    assert added == {"to host": down + SUMS_BYTES, "to device": up, "blocking": 1}


@pytest.mark.parametrize("setup", ["sign", "vote"])
def test_only_packed_votes_cross(setup, device, count):
    added = count_exchange(count, three_ranks, device, SETUPS[setup], 2)
    assert added["blocking"] == 1
    assert (
        max(added["to host"] - SUMS_BYTES, added["to device"]) - SUMMAND_BYTES <= VECTOR_BYTES / 8 + 1
    )  # at most 4 bits a weight


@pytest.mark.parametrize(("momentum", "waits"), [(0.1, 2), (None, 3)])
def test_sync_batch_norm_waits_once_in_each_pass(momentum, waits, device, count):
    """Without a momentum, torch's own `forward` also reads the number of batches."""

    def make():
        return nn.Sequential(nn.Linear(8, 13, bias=False), nn.SyncBatchNorm(13, momentum=momentum), nn.Linear(13, 4))

    assert count_exchange(count, three_ranks, device, SETUPS["allreduce"], 2, make=make)["blocking"] == 1 + waits
    assert_same(*(run(three_ranks(), place, SETUPS["allreduce"], make=make) for place in (device, "cpu")))


def test_torch_distributed_is_refused_where_it_cannot_work(device):
    with pytest.raises(OptionsError, match="--collective-backend torch: all ranks are in one process: use --coll"):
        run(three_ranks(), device, SETUPS["allreduce"], collective_backend="torch")
    with pytest.raises(OptionsError, match="--collective-backend mpi has no effect unless"):
        run(three_ranks(), device, SETUPS["dsgd"], collective_backend="mpi")


@pytest.mark.slow
def test_collectives_on_the_devices(device):
    """On the stand-in, each rank sees only its own device, as number 0, and what crosses is counted."""
    if device.type != "standin" and torch.accelerator.device_count() < 2:
        pytest.skip("needs two devices")
    result = launch_on_devices(3, "-m", "tests.support.peer_runs", device.type)
    assert result.code == 0, result


def test_isolated_draws_leave_the_generator_of_the_device_alone(device):
    draw = partial(torch.rand, 3, device=device)
    draw()
    torch.manual_seed(1)
    expected = draw().tolist()
    torch.manual_seed(1)
    with isolated_rng(2):
        assert draw().tolist() != expected
    assert has_random_draws(draw)
    assert draw().tolist() == expected


def test_the_others_go_on_without_a_lost_worker(device):
    faults = [Fault(2, 1, FaultKind.DIE, 0.0)]
    worlds = (VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=faults) for _ in range(2))
    there, here = (run(next(worlds), place, SETUPS["buckets"], 9) for place in (device, "cpu"))
    assert [lost["rank"] for lost in there.history["lost"]] == [2]
    assert_same(there, here)


@pytest.mark.parametrize("setup", ["powersgd", "choco"])
def test_a_checkpoint_of_the_device_resumes_on_it(setup, device, tmp_path):
    run(three_ranks(), device, SETUPS[setup], 4, checkpoint=tmp_path)
    resumed = run(three_ranks(), device, SETUPS[setup], 4, epochs=2, restore=tmp_path)
    assert_same(resumed, run(three_ranks(), "cpu", SETUPS[setup], 4, epochs=2))
