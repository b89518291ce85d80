"""A program for a stand-in with two devices, which have to behave as those of CUDA do."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from tests.support.standin.devices import NAME

FIRST, SECOND = torch.device(NAME, 0), torch.device(NAME, 1)
MODULE = torch.get_device_module(NAME)


def check_current_device():
    MODULE.set_device(SECOND)
    assert torch.ones(2, device=NAME).device == torch.ones(2).to(NAME).device == SECOND
    assert (torch.ones(2, device=FIRST) + 1).device == FIRST
    with ThreadPoolExecutor() as threads:
        assert threads.submit(MODULE.current_device).result() == 0
    MODULE.set_device(FIRST)
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        torch.ones(2, device=f"{NAME}:2")


def check_mix():
    first, second = torch.ones(2, device=FIRST), torch.ones(2, device=SECOND)
    with pytest.raises(RuntimeError, match=f"two devices, {FIRST} and {SECOND}!"):
        first + second
    assert (first.to(SECOND) + second).tolist() == [2, 2]
    assert [tensor.device for tensor in torch._foreach_add([first, second], 1)] == [FIRST, SECOND]


def check_backward():
    layer = nn.Linear(2, 1).to(SECOND)
    layer(torch.ones(2, device=SECOND)).backward()
    assert (layer.weight.grad.device, layer.weight.grad.tolist()) == (SECOND, [[1, 1]])


def check_generators():
    torch.manual_seed(0)
    assert torch.rand(3, device=FIRST).tolist() == torch.rand(3, device=SECOND).tolist()


if __name__ == "__main__":
    check_current_device()
    check_mix()
    check_backward()
    check_generators()
