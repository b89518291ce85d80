"""What the calls of a `Run` mean in one process without nnlo."""

from collections import defaultdict
from contextlib import nullcontext

import numpy as np
import torch


class PlainRun:
    worker = 0
    num_workers = 1
    is_main = True

    def __init__(self):
        self.state = {}
        self._optimizer_steps = 0
        self._yielded_step = None
        self._entries = [defaultdict(list)]

    @property
    def step(self):
        return self._optimizer_steps if self._yielded_step is None else self._yielded_step

    def prepare(self, *objects, **declarations):
        for one in objects:
            if isinstance(one, torch.optim.Optimizer):
                one.register_step_post_hook(self._count_step)
        return objects if len(objects) > 1 else objects[0]

    def _count_step(self, *_):
        self._optimizer_steps += 1

    def epochs(self, count, start=0):
        for epoch in range(start, count):
            if epoch > start:
                self._entries.append(defaultdict(list))
            yield epoch

    def steps(self, count):
        for step in range(count):
            if any(name.startswith("val_") for name in self._entries[-1]):
                self._entries.append(defaultdict(list))
            self._yielded_step = step
            yield step

    def backward(self, loss, samples=None, batch=None, reduction="mean"):
        if samples != 0:
            loss.backward()

    def no_sync(self, is_active):
        return nullcontext()

    def centre(self):
        return nullcontext()

    main_first = centre

    def barrier(self):
        pass

    def mean(self, value, weight=None):
        return value

    def sum(self, value):
        return value

    def gather(self, tensor):
        return tensor

    def broadcast(self, value):
        return value

    def log_weighted(self, name, value, weight):
        self._entries[-1][name].append((value, weight))

    def finish(self):
        return {"epochs": [{name: _weighted_mean(pairs) for name, pairs in entry.items()} for entry in self._entries]}


def _weighted_mean(pairs):
    values, weights = zip(*pairs, strict=True)
    return float(np.average(values, weights=weights))
