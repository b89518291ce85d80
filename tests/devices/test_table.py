"""Every row of the conformance table takes the steps on a device that it takes on the CPU."""

import pytest
import torch

from tests.conformance.table import SHARDED, TABLE
from tests.support.jobs import Rows, train_here
from tests.support.quadratic import linear, quadratic, world

#: Workers on devices send messages instead of stepping in shared memory, so their updates come in another order.
ROWS = [row for row in TABLE + SHARDED if not (row.direct or row.together)]


def draws(row):
    """A device has other random numbers than the CPU."""
    return any(word in row.id for word in ("qsgd", "zero=random", "rand_zero"))


@pytest.mark.sampled(26)
@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.id)
def test_the_result_is_that_of_the_cpu(row, device):
    data = Rows(*quadratic(72), 8)
    epochs = 1 + row.options.get("post_local_from", 0)
    options = {"epochs": epochs, "num_servers": row.servers}
    there, here = (
        train_here(world(row), data, row.algo("mse", row.quadratic, metrics=()), linear, device=place, **options)
        for place in (str(device), "cpu")
    )
    assert there.history["devices"][-1] == str(device)
    if draws(row):
        assert there.losses == pytest.approx(here.losses, rel=0.2)
    else:
        torch.testing.assert_close(there.state, here.state, rtol=1e-4, atol=1e-5)
        assert there.losses == pytest.approx(here.losses, rel=1e-4)
