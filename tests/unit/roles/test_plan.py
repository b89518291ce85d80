"""The exchange plan that follows from an algorithm's attributes, and the combinations that are refused."""

import pytest
from torch import nn

from nnlo import Algo
from nnlo.algos.downpour import Downpour, DownpourOptions
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.roles.plan import ExchangePlan
from tests.support.jobs import Rows, labelled, on_one_host, train_here

SERVER = "parameter server, "


@pytest.mark.parametrize(
    ("shares_memory", "options", "expected"),
    [
        (False, {}, SERVER + "asynchronous, workers send updates and get the weights, through messages"),
        (True, {}, SERVER + "asynchronous, workers send updates and get the weights, through shared memory"),
        (
            True,
            {"synchronous": True},
            SERVER + "synchronous, workers send updates and get the weights, through shared memory",
        ),
        (
            True,
            {"pipeline": True},
            SERVER + "asynchronous, workers send updates and get the weights while they compute, through messages",
        ),
        (
            True,
            {"compress_down": "fp16"},
            SERVER + "asynchronous, workers send updates and get the change of the weights, through messages",
        ),
        (
            True,
            {"hogwild": True},
            SERVER + "asynchronous, workers send updates and get the weights, through shared memory without a lock",
        ),
        (
            False,
            {"mode": "gem"},
            SERVER + "asynchronous, workers get the weights and then send updates, through messages",
        ),
        (
            False,
            {"mode": "easgd"},
            SERVER + "asynchronous, workers send updates and get the weights before the step, through messages",
        ),
        (
            False,
            {"mode": "vote"},
            SERVER + "lockstep, workers send updates and get the merged update, through messages",
        ),
        (True, {"mode": "vote", "exchange": "collective"}, "collective, lockstep, among all workers"),
        (False, {"mode": "dsgt"}, "gossip, in step with neighbours on a graph"),
    ],
)
def test_the_log_names_the_plan(shares_memory, options, expected, monkeypatch):
    lines = []
    monkeypatch.setattr(LOG, "debug", lambda text, *values, **_: lines.append(text % values))
    world = on_one_host(3) if shares_memory else VirtualWorld(3)
    algo = Algo(None if options.get("mode") in ("gem", "easgd") else "sgd", **options)
    train_here(world, Rows(*labelled(8), 4), algo, lambda: nn.Linear(8, 4))
    assert f"exchange: {expected}" in lines


@pytest.mark.parametrize(
    ("attributes", "names"),
    [
        ({"sync_every": 0}, "sync_every = 0"),
        ({"pull_first": True, "pipelined": True}, "pull_first and pipelined"),
        ({"reply_is_move": True}, "reply_is_move and reply_is_weights"),
        ({"reply_is_weights": False, "reply_is_move": True, "answers_before": True}, "and answers_before"),
        ({"reply_is_weights": False, "in_place": True}, "in_place without reply_is_weights"),
        ({"lockstep": True}, "lockstep without synchronous"),
        ({"meets": True}, "no method meet"),
    ],
)
def test_contradictory_attributes_are_refused_in_one_line(attributes, names):
    algorithm = Downpour(DownpourOptions())
    vars(algorithm).update(attributes)
    with pytest.raises(OptionsError, match=f"^algorithm Downpour .*{names}.*: .*$"):
        ExchangePlan.of(algorithm, workers=2)
