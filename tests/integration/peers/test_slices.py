"""Workers that exchange encoded updates in slices: the equations, votes, lost workers and checkpoints."""

from collections import defaultdict

import pytest
import torch
from torch import nn

from nnlo import Algo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.optim import Schedule
from nnlo.roles.peers.encoded import schemes
from nnlo.roles.peers.encoded.reducer import EncodedReducer
from tests.support.compressed_jobs import LR, close, data, trained
from tests.support.jobs import same_bits
from tests.support.peer_runs import run
from tests.support.sliced_means import EQUATIONS, train_by_equations

#: For four workers, of which one has a batch in the last round.
SIZES = (16, 8, 4, 4) * 2 + (5,)
BINS = {"mode": "allreduce", "compress": "bins:bits=4"}


def network():
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(8, 41), nn.Tanh(), nn.Linear(41, 4)).double()


@pytest.fixture
def results(monkeypatch):
    """What each worker gets, by the number of workers and of steps."""
    found = defaultdict(list)
    reduce = EncodedReducer.reduce

    async def record(self, vector, samples, version):
        merged = await reduce(self, vector, samples, version)
        found[len(samples), version].append(merged.numpy().tobytes())
        return merged

    monkeypatch.setattr(EncodedReducer, "reduce", record)
    return found


@pytest.mark.sampled(2)
@pytest.mark.parametrize("text", EQUATIONS)
def test_all_workers_get_the_mean_of_the_equations(text, results):
    algo = Algo("sgd", lr=LR, mode="allreduce", compress=text)
    found = trained(4, algo, data(SIZES), make=network, schedule=Schedule.of("step", {"every": 1, "by": 0.5}))
    close(found.state, train_by_equations(text, network(), data(SIZES), 4, [LR, LR / 2, LR / 4]))
    assert [means.count(means[0]) for means in results.values()] == [4] * 9


def test_a_codec_that_is_larger_than_the_vector_is_summed_densely():
    algo = {"compress": "topk:ratio=0.8", "lr": LR}
    summed = trained(2, Algo("sgd", mode="allreduce", **algo), data(SIZES))
    close(summed.state, trained(2, Algo("sgd", synchronous=True, **algo), data(SIZES)).state)
    assert summed.last["bytes_up"] == trained(2, Algo("sgd", mode="allreduce"), data(SIZES)).last["bytes_up"]


@pytest.mark.parametrize("options", [{"mode": "sign", "rand_zero": True}, {"mode": "vote", "num_bits": 9}], ids=str)
def test_votes_in_slices_are_those_of_a_server(options):
    algos = (Algo("sgd", lr=1e-4, exchange=exchange, **options) for exchange in ("collective", "server"))
    assert same_bits(*(trained(4, algo, data(SIZES), make=network).state for algo in algos))


@pytest.mark.parametrize("seconds", [0.0, 0.02, 0.05], ids=["computing", "sending slices", "sending means"])
def test_the_others_slice_anew_without_a_lost_worker(seconds, results):
    costs = Costs(compute=1e-4, latency=0.01, local_latency=0.01, notice=0.02)
    found = run(VirtualWorld(5, costs=costs, faults=[Fault(2, 1, FaultKind.DIE, seconds)]), "cpu", BINS, 13)
    assert found.last["samples"] == 13 * 8
    assert {key: means.count(means[0]) for key, means in results.items()} == {
        (4, 0): 4,
        (3, 1): 3,
        (3, 2): 3,
        (3, 3): 3,
    }


@pytest.mark.parametrize("text", ["sign", "qsgd"])
def test_a_checkpoint_resumes_to_the_same_bits(text, tmp_path):
    algo = {"mode": "allreduce", "compress": text}
    run(VirtualWorld(5), "cpu", algo, make=network, checkpoint=tmp_path)
    resumed = run(VirtualWorld(5), "cpu", algo, make=network, epochs=2, restore=tmp_path)
    assert same_bits(resumed.state, run(VirtualWorld(5), "cpu", algo, make=network, epochs=2).state)


@pytest.mark.parametrize(("before", "after"), [(4, 3), (2, 4), (4, 2)])
def test_a_checkpoint_resumes_with_other_slices(before, after, tmp_path):
    run(VirtualWorld(before + 1), "cpu", BINS, 12, checkpoint=tmp_path)
    resumed = run(VirtualWorld(after + 1), "cpu", BINS, 12, epochs=2, restore=tmp_path)
    assert resumed.last["samples"] == 2 * 12 * 8
    assert resumed.losses[1] < resumed.losses[0]


def test_a_checkpoint_of_gathered_updates_resumes_in_slices(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(schemes, "slice_if_cheaper", lambda codec, workers: None)
        run(VirtualWorld(5), "cpu", BINS, checkpoint=tmp_path)
        gathered = run(VirtualWorld(5), "cpu", BINS, epochs=2)
    resumed = run(VirtualWorld(5), "cpu", BINS, epochs=2, restore=tmp_path)
    assert resumed.last["bytes_up"] < gathered.last["bytes_up"]
    torch.testing.assert_close(resumed.state, gathered.state, rtol=0, atol=2e-3)
