"""`sync_batchnorm` for Keras models on virtual ranks."""

import threading

import pytest
import torch

from nnlo.adapter import as_torch_module
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.keras_norms import X, build, fit, masked, nested

pytestmark = pytest.mark.slow


def test_virtual_ranks_that_share_a_model_are_refused():
    with pytest.raises(OptionsError, match=r"sync_batchnorm.*use mpirun"):
        fit(build(masked), VirtualWorld(3))


def test_without_the_option_one_warning_names_it(caplog):
    fit(build(nested), VirtualWorld(3), sync_batchnorm=None, epochs=1)
    assert caplog.text.count("sync_batchnorm=True") == 1


def test_another_thread_may_use_a_model_that_is_released_within_a_call():
    module = as_torch_module(build(nested))
    name, weights = next(module.named_parameters())
    replacement = torch.zeros_like(weights)
    seen = []

    def use_model():
        seen.append(module.variables_by_name[name].value)
        module(torch.from_numpy(X))

    with module.bound({name: replacement}) as model:
        model(X[:2])
        losses = model.losses
        with module.released():
            thread = threading.Thread(target=use_model, daemon=True)
            thread.start()
            thread.join(30)
            assert not thread.is_alive()
        assert seen[0] is weights
        assert module.variables_by_name[name].value is replacement
        assert losses and model.losses == losses
