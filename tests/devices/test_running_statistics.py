"""The master's running statistics follow every batch of workers that compute on a device."""

import pytest

from nnlo.comm.virtual import VirtualWorld
from tests.support.running_statistics import (
    Norms,
    assert_same_statistics,
    feed_in_order,
    fit,
    list_order,
    make_data,
    noting_steps,
)


@pytest.mark.parametrize(
    "options",
    [{"mode": "downpour"}, {"mode": "downpour", "pipeline": True}, {"mode": "easgd", "sync_every": 2}],
    ids=str,
)
def test_the_statistics_are_those_of_a_plain_loop(device, options):
    x, y = make_data()
    model = Norms()
    with noting_steps() as steps:
        fit(model, (x, y), VirtualWorld(4), epochs=1, device=str(device), **options)
    assert_same_statistics(model.cpu(), feed_in_order(Norms(), x, list_order(steps)))
