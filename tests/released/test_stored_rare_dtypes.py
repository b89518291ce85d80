"""Checkpoints and weights of 0.9.0 open with the dtypes that safetensors lacks."""

import pytest
import torch

from nnlo.model.weight_files import load_weights
from tests.released.trainings import FORMAT2, unpack
from tests.support.rare_dtypes import Spectral, fit, loop, make, train_plainly

pytestmark = pytest.mark.filterwarnings("ignore:ComplexHalf", "ignore:Casting complex")


@pytest.fixture
def files(tmp_path):
    unpack("rare_dtypes", "files", tmp_path, FORMAT2)
    return tmp_path


def assert_close(tensors, expected):
    """The files come from another processor, which may round differently."""
    assert tensors.keys() == expected.keys()
    for name, tensor in tensors.items():
        assert tensor.dtype == expected[name].dtype
        torch.testing.assert_close(tensor.to(torch.complex128), expected[name].to(torch.complex128))


@pytest.mark.parametrize("train", [fit, loop])
def test_a_checkpoint_resumes_to_the_state_of_a_plain_loop(train, files):
    plain, plain_optimizer, loader = make()
    train_plainly(plain, plain_optimizer, loader, range(2))
    model, optimizer, loader = make()
    with torch.no_grad():
        model.weight.zero_()
    train(model, optimizer, loader, 2, restore=files / train.__name__, verbose=False)
    assert_close(model.state_dict(), plain.state_dict())
    assert_close(optimizer.state[model.weight], plain_optimizer.state[plain.weight])


@pytest.mark.parametrize("name", ["fit.safetensors", "fit.pt", "loop.safetensors"])
def test_weights_load(name, files):
    model = Spectral(seed=1)
    load_weights(model, files / name)
    assert_close(model.state_dict(), Spectral().state_dict())
