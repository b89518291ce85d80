"""The report and the curves of a user's model and step in one process claim nothing that the run did not have."""

import pytest
import torch

import nnlo
from nnlo.reporting.plots.curves import draw_curves
from tests.support.reports import read


def step(model, batch):
    loss = model(batch[0]).square().mean()
    return {"loss": loss, "gain": -loss}


@pytest.fixture
def history():
    data = (torch.ones(8, 2), torch.zeros(8))
    return nnlo.fit(torch.nn.Linear(2, 1), data, data, step=step, epochs=3, verbose=False)


def test_the_report_lists_no_unused_default_and_no_ranks(history):
    texts = read(history).texts
    assert {"--epochs", "processes"} <= set(texts)
    assert not {"--model", "--loss", "--metrics", "--metric-modes", "ranks"} & set(texts)


def test_only_the_loss_has_a_best_value(history):
    texts = read(history).texts
    assert texts[texts.index("Validation loss") + 2] == "its best value"
    assert "best" not in texts[texts.index("Validation gain") + 2]


def test_an_own_metric_has_no_direction_by_its_name():
    data = (torch.ones(8, 2), torch.zeros(8, 1))
    metrics = {"acc": torch.nn.functional.l1_loss}
    texts = read(
        nnlo.fit(torch.nn.Linear(2, 1), data, data, loss="mse", metrics=metrics, epochs=3, verbose=False)
    ).texts
    assert "best" not in texts[texts.index("Validation accuracy") + 2]


@pytest.mark.slow
def test_the_curves_are_of_one_process(history, tmp_path):
    draw_curves(history, tmp_path / "curves.svg")
    text = (tmp_path / "curves.svg").read_text()
    assert "one process" in text
    assert "(best" not in text
