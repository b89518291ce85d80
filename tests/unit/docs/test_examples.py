"""The examples in the docstrings of the main functions and classes run, and give the values that they show."""

import doctest

import pytest
import torch

import nnlo
from nnlo.algos import MODES, Algorithm

DOCUMENTED = [
    nnlo.fit,
    nnlo.predict,
    nnlo.search,
    nnlo.init,
    nnlo.Run,
    nnlo.MPIManager,
    nnlo.Algo,
    nnlo.Data,
    nnlo.ModelBuilder,
    nnlo.Callback,
    Algorithm,
]


@pytest.fixture
def names(tmp_path, monkeypatch):
    """What examples take for granted: the imports, and the objects of a script with a loop of its own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(MODES, "_entries", dict(MODES._entries))
    model = torch.nn.Linear(8, 2)
    samples = torch.utils.data.TensorDataset(torch.randn(4, 8), torch.randint(2, (4,)))
    return {
        "__name__": __name__,
        "nnlo": nnlo,
        "torch": torch,
        "F": torch.nn.functional,
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loader": torch.utils.data.DataLoader(samples, batch_size=4),
    }


@pytest.mark.sampled(4)
@pytest.mark.parametrize("owner", DOCUMENTED, ids=lambda owner: owner.__name__)
def test_the_example_runs(owner, names):
    examples = doctest.DocTestParser().get_examples(owner.__doc__)
    assert examples
    for example in examples:
        if example.want:
            assert repr(eval(example.source, names)) == example.want.strip()
        else:
            exec(example.source, names)
