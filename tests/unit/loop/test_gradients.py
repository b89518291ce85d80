"""Loops that scale or accumulate their gradients."""

from __future__ import annotations

from statistics import mean

import pytest
import torch

from tests.support.loops import Alone, assert_close, batches, classify, momentum_sgd, network, running


def test_the_history_has_the_loss_without_the_factor_of_a_grad_scaler():
    model = network()
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    losses = []
    with running() as run:
        model, optimizer, loader, scaler = run.prepare(model, momentum_sgd(model), batches(9), scaler)
        for _ in run.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                loss = classify(model, batch)
                losses.append(loss.item())
                run.backward(scaler.scale(loss))
                scaler.step(optimizer)
                scaler.update()
        history = run.finish()
    assert history["epochs"][0]["loss"] == pytest.approx(mean(losses))


def accumulate(run, epochs):
    """Epochs of five batches, and a step after every third batch: two batches of the first epoch are left over."""
    model = network()
    model, optimizer, loader = run.prepare(model, momentum_sgd(model), batches(9))
    trained = []
    for epoch in run.epochs(epochs):
        trained.append(epoch)
        for number, batch in enumerate(loader, 5 * epoch + 1):
            run.backward(classify(model, batch))
            if number % 3 == 0:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict(), trained


def test_a_checkpoint_between_two_steps_keeps_the_accumulated_gradients(tmp_path):
    with running(mode="allreduce", checkpoint=tmp_path) as run:
        accumulate(run, epochs=1)
    with running(mode="allreduce", checkpoint=tmp_path, restore="auto") as run:
        state, trained = accumulate(run, epochs=2)
    assert trained == [1]
    assert_close(state, accumulate(Alone(), epochs=2)[0])
