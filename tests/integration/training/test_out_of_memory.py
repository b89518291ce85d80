"""A step that runs out of device memory ends with one line that names `micro_batch`."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError

DATA = (torch.randn(32, 4), torch.randint(3, (32,)))


class Hungry(nn.Linear):
    def __init__(self, most):
        super().__init__(4, 3)
        self.most = most

    def forward(self, x):
        if len(x) > self.most:
            raise torch.OutOfMemoryError("CUDA out of memory.\nSee the documentation.")
        return super().forward(x)


@pytest.mark.parametrize("most", [4, 1], ids=["in training", "in the probe"])
@pytest.mark.parametrize("options", [{}, {"amp": "bf16"}, {"mode": "downpour"}], ids=str)
@pytest.mark.parametrize("ranks", [1, 3])
def test_the_error_names_micro_batch_and_is_still_that_of_torch(most, options, ranks):
    options = {"batch": 16, "epochs": 1, "verbose": False, **options}
    with pytest.raises(torch.OutOfMemoryError, match=r"micro_batch.*CUDA out of memory") as caught:
        nnlo.fit(Hungry(most), DATA, comm=VirtualWorld(ranks) if ranks > 1 else None, **options)
    assert isinstance(caught.value, OptionsError)
    assert "\n" not in str(caught.value)


def test_the_advice_works_for_the_validation_too():
    with pytest.raises(torch.OutOfMemoryError, match="micro_batch"):
        nnlo.fit(Hungry(4), DATA, DATA, batch=16, epochs=1, verbose=False)
    history = nnlo.fit(Hungry(4), DATA, DATA, batch=16, micro_batch=4, epochs=1, verbose=False)
    assert history["epochs"][-1]["samples"] == 32


@pytest.mark.parametrize("mode", [{}, {"mode": "downpour"}], ids=["default", "server"])
def test_a_search_goes_on_after_a_trial_that_runs_out_of_memory(mode, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"train_split": 0.5, "epochs": 1, "hyper_opt": "grid", "verbose": False, **mode}
    result = nnlo.search(lambda: Hungry(4), {"batch": [16, 4]}, DATA, **options)
    assert result.best_params == {"batch": 4}
