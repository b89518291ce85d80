"""A new object is not taken for one that has died, though Python gives it the same address."""

from __future__ import annotations

import weakref
from dataclasses import dataclass

import pytest
import torch
from torch import nn

from nnlo.model.backward.derivatives import call_with_derivatives
from nnlo.model.inspect.fingerprint import ModelFingerprint, describe_state


def replace_at_same_address(owner, name, make):
    """Drop an attribute, and set it to the new object that has its address, if one of many has."""
    address = id(getattr(owner, name))
    delattr(owner, name)
    candidates = []
    for _ in range(1000):  # a comprehension would itself take the address of a function
        candidates.append(make())
    setattr(owner, name, next((one for one in candidates if id(one) == address), candidates[0]))


def test_a_replaced_layer_is_a_change():
    model = nn.Sequential(nn.Tanh())
    before = ModelFingerprint(model)
    assert ModelFingerprint(model).find_change(before) is None
    replace_at_same_address(model, "0", nn.ReLU)
    assert ModelFingerprint(model).find_change(before) == "0"


def test_a_replaced_tensor_is_a_change_of_state():
    model = nn.Module()
    model.total = torch.zeros(2)
    before = describe_state(model)
    assert describe_state(model) == before
    replace_at_same_address(model, "total", lambda: torch.ones(2))
    assert describe_state(model) != before


def differentiate(module, x):
    return torch.autograd.grad(module(x.requires_grad_()).sum(), x)[0]


@dataclass(slots=True)
class StepWithoutWeakReferences:
    def __call__(self, module, x):
        return differentiate(module, x)


@pytest.mark.parametrize("make", [lambda: lambda module, x: differentiate(module, x), StepWithoutWeakReferences])
def test_only_the_function_that_needs_autograd_gets_it(make):
    model = nn.Linear(2, 1)
    model.step = make()
    with torch.no_grad():
        assert torch.equal(call_with_derivatives(model.step, model, torch.ones(1, 2)), model.weight)
        replace_at_same_address(model, "step", lambda: lambda module: torch.is_grad_enabled())
        assert call_with_derivatives(model.step, model) is False


def test_a_function_that_refers_to_its_model_does_not_keep_it_alive():
    model = nn.Linear(2, 1)
    with torch.no_grad():
        call_with_derivatives(lambda module, own=model: None, model)
    reference = weakref.ref(model)
    del model
    assert reference() is None
