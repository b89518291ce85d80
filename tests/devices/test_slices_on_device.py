"""More than two workers on a device exchange slices as they do on the CPU."""

import pytest
from torch import nn

from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import same_bits
from tests.support.peer_runs import assert_same, run


def network():
    return nn.Linear(8, 100)


@pytest.mark.parametrize("text", ["sign", "topk:ratio=0.2"])
def test_a_resumed_training_is_that_of_the_cpu(text, device, tmp_path):
    algo = {"mode": "allreduce", "compress": text}
    run(VirtualWorld(4), device, algo, 4, make=network, checkpoint=tmp_path)
    resumed = run(VirtualWorld(4), device, algo, 4, make=network, epochs=2, restore=tmp_path)
    assert_same(resumed, run(VirtualWorld(4), "cpu", algo, 4, make=network, epochs=2))


def test_an_update_that_is_not_finite_is_left_out(device):
    algo = {"mode": "allreduce", "compress": "bins"}
    there, here = (run(VirtualWorld(4), place, algo, 5, bad_row=20) for place in (device, "cpu"))
    assert there.last["refused"] > 0
    assert_same(there, here)


def test_ties_get_the_coins_of_the_whole_vote(device, monkeypatch):
    algo = {"mode": "sign", "rand_zero": True, "exchange": "collective"}
    sliced = run(VirtualWorld(5), device, algo, 4, make=network)
    monkeypatch.setattr("nnlo.roles.peers.reducer_choice.slice_if_cheaper", lambda codec, workers: None)
    assert same_bits(sliced.state, run(VirtualWorld(5), device, algo, 4, make=network).state)


def test_a_round_through_the_host_blocks_twice(device, count):
    blocking = []
    for batches in (6, 9):
        count.clear()
        run(VirtualWorld(4), device, {"mode": "allreduce", "compress": "sign"}, batches, make=network)
        blocking.append(count["blocking"])
    assert blocking[1] - blocking[0] == 3 * 2
