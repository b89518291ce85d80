"""One process validates the centre weights themselves, to the same results as a copy of them."""

import torch
from torch import nn

import nnlo
from nnlo.validation import scheduler as validation


def test_validating_the_centre_gives_the_results_of_a_copy(monkeypatch):
    x = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    data = (x, (x.sum(1) > 0).long())
    find = validation._find_centre_to_validate
    found = []

    def train(replacement):
        monkeypatch.setattr(validation, "_find_centre_to_validate", replacement)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
        history = nnlo.fit(
            model, data, data, mode="downpour", batch=10, epochs=3, validate_every=2, seed=1, verbose=False
        )
        return model.state_dict(), [entry["val_loss"] for entry in history["validations"]]

    live = train(lambda *arguments: found.append(find(*arguments)) or found[-1])
    assert found[0] is not None
    assert len(live[1]) > 3
    torch.testing.assert_close(live, train(lambda *arguments: None), rtol=0, atol=0)
