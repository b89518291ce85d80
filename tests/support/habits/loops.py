"""Habits: the form of the loop."""

import io
import itertools

from tqdm import tqdm

from tests.support.habits.script import EPOCHS, STEPS_PER_EPOCH, Script

STEPS = EPOCHS * STEPS_PER_EPOCH


class Steps(Script):
    replaces = ("epochs", "loop")

    def steps(self):
        return self.run.steps(STEPS)

    def endless(self):
        while True:
            yield from self.batches()

    def train(self):
        self.stream = self.endless()
        try:
            for step in self.steps():
                self.epoch = step // STEPS_PER_EPOCH
                self.begin_epoch()
                self.consume(next(self.stream))
                if (step + 1) % STEPS_PER_EPOCH == 0:
                    self.end_epoch()
        finally:
            # It refers to the script. If `gc` frees a loader's iterator, torch waits 5 s for each of its processes.
            del self.stream


class SeveralBatchesInAStep(Steps):
    replaces = ("epochs", "loop", "update")
    needs = ("loader", "known order")

    def update(self, batch):
        self.model.zero_grad()
        with self.run.no_sync(True):
            self.add_gradient(batch)
        self.add_gradient(next(self.stream))
        self.step()

    def loss(self, batch):
        return super().loss(batch) / 2


class RangeOfSteps(Steps):
    can_resume = False
    declares_epochs = False

    def steps(self):
        return range(STEPS)


class Cycle(Steps):
    replaces = ("epochs", "loop", "size", "fetching")
    needs = ("loader", "known order")
    can_resume = False

    def count_samples(self):
        return 4 * self.case.global_batch

    def endless(self):
        return itertools.cycle(self.batches())


class WhileTrue(Script):
    replaces = ("epochs", "loop")
    can_resume = False
    declares_epochs = False

    def train(self):
        self.epoch = 0
        while True:
            self.begin_epoch()
            for batch in self.batches():
                self.consume(batch)
                if self.progress.batches == STEPS:
                    return
            self.end_epoch()
            self.epoch += 1


class RangeOfEpochs(Script):
    replaces = ("loop",)
    can_resume = False
    declares_epochs = False

    def epochs(self):
        return range(EPOCHS)


class EpochsFromOne(Script):
    replaces = ("loop",)

    def epochs(self):
        return (epoch - 1 for epoch in self.run.epochs(EPOCHS + 1, start=1))


class CountedNext(Script):
    """The pass is never exhausted."""

    replaces = ("fetching",)
    needs = ("loader", "length", "epochs")

    def batches(self):
        return itertools.islice(self.loader, len(self.loader))


class Break(Script):
    replaces = ("length",)
    needs = ("loader", "epochs")

    def batches(self):
        for batch in super().batches():
            yield batch
            if self.batch_index == 2:
                break


class Continue(Script):
    needs = ("update",)

    def train_on(self, batch):
        if self.progress.batches % 4 != 2:
            super().train_on(batch)


class TwoPhases(Script):
    replaces = ("optimizer", "rate")
    suits_all_modes = False
    is_in_second_phase = False

    def begin_epoch(self):
        super().begin_epoch()
        if self.epoch >= 1 and not self.is_in_second_phase:
            self.is_in_second_phase = True
            self.optimizer = self.run.prepare(self.sgd(self.model.parameters(), weight_decay=0.01))


class ProgressBar(Script):
    def batches(self):
        return tqdm(super().batches(), file=io.StringIO())
