"""Copies of a Keras model's torch module have tensors of their own."""

import copy
import gc

import pytest
import torch

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow


def test_a_copy_at_the_address_of_the_dead_original_has_its_own_weights():
    from nnlo.keras.module import KerasModule

    model = keras.Sequential([keras.layers.Dense(1)])
    original = KerasModule(model)
    address = id(original)
    first = copy.deepcopy(original)
    del original
    gc.collect()
    candidates = [object.__new__(KerasModule) for _ in range(100_000)]
    second = next((one for one in candidates if id(one) == address), candidates[0])
    vars(second).update(copy.deepcopy(vars(first), {id(first): second}))
    second.build_for(torch.ones(1, 3))
    weights = {variable.value.data_ptr() for variable in model.weights}
    assert [parameter.data_ptr() in weights for parameter in second.parameters()] == [False, False]
