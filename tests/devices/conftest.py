"""These tests need `--device`: the stand-in, or a real accelerator."""

import pytest
import torch


@pytest.fixture(autouse=True)
def device(request):
    name = request.config.getoption("--device")
    if name is None:
        pytest.skip("needs --device standin, or a real one")
    if name != "standin" and request.node.get_closest_marker("standin"):
        pytest.skip("only the stand-in counts and delays copies")
    return torch.device(name, 0)


@pytest.fixture
def count(device):
    """What crosses between host and device from now on."""
    if device.type != "standin":
        pytest.skip("only the stand-in counts")
    from tests.support.standin import COUNT

    COUNT.clear()
    return COUNT
