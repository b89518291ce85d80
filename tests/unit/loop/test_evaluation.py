"""A loop that evaluates on its training loader trains as it would without nnlo, and an evaluation frees its batches."""

from __future__ import annotations

import queue
import threading
import weakref

import pytest
import torch
from torch.utils.data import default_collate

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


def prefetch_in_thread(loader, depth):
    fetched = queue.Queue(depth)

    def fetch():
        for batch in loader:
            fetched.put(batch)
        fetched.put(None)

    threading.Thread(target=fetch, daemon=True).start()
    while (batch := fetched.get()) is not None:
        yield batch


@pytest.mark.parametrize(("depth", "micro_batch"), [(2, None), (12, None), (2, 2)])
def test_a_validation_that_a_thread_prefetches_frees_its_batches(depth, micro_batch):
    made = []

    def collate(samples):
        batch = default_collate(samples)
        made.append(weakref.ref(batch[0]))
        return batch

    model = network()
    alive = []
    with running(micro_batch=micro_batch) as run:
        validation = batches(4, 400, collate_fn=collate)
        model, optimizer, loader, validation = run.prepare(model, momentum_sgd(model), batches(9), validation)
        for _ in run.epochs(1):
            for batch in loader:
                run.backward(classify(model, batch))
                optimizer.step()
            with torch.no_grad():
                for batch in prefetch_in_thread(validation, depth):
                    classify(model, batch)
                    alive.append(sum(tensor() is not None for tensor in list(made)))
    collated = 3 if micro_batch else 1  # the whole batch, and its two micro-batches
    assert len(alive) == 100
    assert max(alive) <= collated * (depth + 4)
