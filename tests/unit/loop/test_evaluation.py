"""A loop that evaluates on its training loader trains as it would without nnlo."""

from __future__ import annotations

import pytest
import torch

from tests.support.loops import Alone, assert_close, batches, classify, momentum_sgd, network, running


def evaluate_then_train(run, without_gradients):
    model = network()
    model, optimizer, loader = run.prepare(model, momentum_sgd(model), batches(9))
    losses = {}
    for epoch in run.epochs(3):
        with without_gradients():
            losses[epoch] = [classify(model, batch).item() for batch in loader]
        for batch in loader:
            optimizer.zero_grad()
            run.backward(classify(model, batch))
            optimizer.step()
    return model.state_dict(), losses


@pytest.mark.parametrize("without_gradients", [torch.no_grad, torch.inference_mode])
def test_a_pass_without_gradients_uses_up_no_epoch(without_gradients):
    with running() as run:
        found = evaluate_then_train(run, without_gradients)
        history = run.finish()
    assert_close(found, evaluate_then_train(Alone(), without_gradients))
    assert [entry["samples"] for entry in history["epochs"]] == [45, 90, 135]
