"""Loops whose epochs are not one pass over one loader, and a check that they stop soon and resume exactly."""

import signal
from itertools import islice

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from tests.support import loops

EPOCHS = 3
STEPS = 11
"""The steps of an epoch that the loop counts."""
WAITS = "a checkpoint waits for the end of the epoch"


class Renewing:
    """Makes a new iterator whenever the last has run out."""

    def __init__(self, loader):
        self.loader = loader
        self.iterator = iter(loader)

    def __next__(self):
        try:
            return next(self.iterator)
        except StopIteration:
            self.iterator = iter(self.loader)
            return next(self.iterator)


class Loop:
    """Each public method but `train` is one form of an epoch. `loader` has 4 steps, `short` 3, and `single` 1."""

    def __init__(self, run, step_size, order, stop=None):
        self.run = run
        self.stop = stop
        self.steps = 0
        model = loops.network(nn.Dropout(0.2))
        self.model, self.optimizer = run.prepare(model, loops.momentum_sgd(model))
        self.scheduler = run.prepare(torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9))
        loaders = [_make_loader(samples, order) for samples in (4 * step_size - 1, 3 * step_size, step_size)]
        self.loader, self.short, self.single = run.prepare(*loaders, train=True)
        self.cycles = {loader: loops.cycle(loader) for loader in (self.loader, self.short, self.single)}

    def train(self, form):
        self.kept = Renewing(self.loader) if form == "renewed" else None
        for epoch in self.run.epochs(EPOCHS):
            self.epoch = epoch
            self.optimizer.param_groups[0]["lr"] *= 0.9
            self.scale = 1 + torch.rand(()).item()
            getattr(self, form)()
        return self.model.state_dict()

    def _step(self, *batches):
        self.optimizer.zero_grad()
        for batch in batches:
            loss = loops.classify(self.model, batch)
            self.run.backward(self.scale * loss, batch=batch)
        self.optimizer.step()
        self.steps += 1
        if self.steps == self.stop and self.run.worker == self.run.num_workers - 1:
            signal.raise_signal(signal.SIGUSR1)
        return loss.item()

    def _list_steps(self, count=STEPS):
        return range(self.run.step, (self.epoch + 1) * count)

    def _pass(self, batches):
        losses = [self._step(*group) for group in batches]
        self.run.log(mean=sum(losses) / len(losses))
        self.scheduler.step()

    def cycled(self):
        for _ in self._list_steps():
            self._step(next(self.cycles[self.loader]))

    def cycled_single_batch(self):
        for _ in self._list_steps():
            self._step(next(self.cycles[self.single]))

    def two_cycled(self):
        for _ in self._list_steps():
            self._step(next(self.cycles[self.short]), next(self.cycles[self.loader]))

    def renewed(self):
        for _ in self._list_steps():
            self._step(next(self.kept))

    def renewed_in_each_epoch(self):
        batches = Renewing(self.loader)
        for _ in self._list_steps():
            self._step(next(batches))

    def sliced(self):
        for batch in islice(loops.cycle(self.loader), len(self._list_steps())):
            self._step(batch)

    def left_by_break(self):
        for batch in self.loader:
            self._step(batch)
            if self.run.batch_index == 2:
                break

    def second_cycled(self):
        self._pass(zip(self.loader, self.cycles[self.short], strict=False))

    def second_renewed(self):
        others = Renewing(self.short)
        self._pass((batch, next(others)) for batch in self.loader)

    def first_cycled(self):
        self._pass(zip(self.cycles[self.short], self.loader, strict=False))

    def two_loaders_in_turn(self):
        self._pass(zip(self.short))
        self._pass(zip(self.loader))

    def three_passes(self):
        for _ in range(3):
            self._pass(zip(self.loader))

    def passes_with_evaluations(self):
        for _ in range(3):
            with torch.no_grad():
                self.run.sum(sum(len(batch[0]) for batch in self.loader))
            self._pass(zip(self.loader))

    def passes_with_a_cycled_loader(self):
        for _ in range(3):
            self._pass(zip(self.loader, self.cycles[self.short], strict=False))

    def own_count(self):
        batches = Renewing(self.loader)
        for _ in range(STEPS):
            self._step(next(batches))

    def own_slice(self):
        self._pass(zip(islice(self.loader, 3)))

    def counted_by_first_worker(self):
        self.run.print(self.run.step if self.run.is_main else "", end="")
        self.own_count()


#: For each form, the steps after which a signal comes.
STOPPING = {
    "cycled": (6, 11, 13, 20),
    "cycled_single_batch": (5, 14),
    "two_cycled": (7, 11, 15),
    "renewed": (10, 17),
    "renewed_in_each_epoch": (9, 11, 20),
    "sliced": (6, 17),
    "left_by_break": (1, 4),
    "second_cycled": (2, 4, 5, 9),
    "second_renewed": (2, 6),
    "first_cycled": (2, 4, 6, 8),
    "two_loaders_in_turn": (4, 11),
    "three_passes": (17, 21),
    "passes_with_evaluations": (17, 21),
    "passes_with_a_cycled_loader": (17, 21),
}
#: The forms that cannot resume after these steps, each with the step that ends that epoch.
WAITING = [("own_count", 5, 11), ("own_count", 12, 22), ("own_slice", 4, 6), ("three_passes", 5, 12)]


def _make_loader(samples, order):
    data = loops.dataset(samples)
    options = {
        "shuffle": {"shuffle": True},
        "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(3)},
        "sampler": {"sampler": DistributedSampler(data, 1, 0)},
        "processes": {"shuffle": True, "num_workers": 1},
    }
    return DataLoader(data, 6, **options[order])


def stop_and_resume(form, stop, folder, comm=None, order="shuffle", **options):
    """Assert that a resumed run ends as an unbroken one. Return the steps before the stop, and their warnings."""

    def start(stop=None, **more):
        with loops.warnings_of_nnlo() as texts, loops.running(comm, **options, **more) as run:
            loop = Loop(run, 6 if options.get("split_batches") else 6 * run.num_workers, order, stop)
            loop.train(form)
        return loop, texts

    unbroken, _ = start()
    stopped, texts = start(stop, checkpoint=folder)
    resumed, _ = start(checkpoint=folder, restore="auto")
    assert resumed.steps, "the signal has not stopped the run"
    loops.assert_same(resumed.model.state_dict(), unbroken.model.state_dict())
    assert resumed.run.step == unbroken.run.step
    return stopped.steps, texts[:-1] if stopped.run.is_main else texts
