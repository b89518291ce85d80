"""Habits: the learning rate."""

from torch.optim import lr_scheduler

from tests.support.habits.script import EPOCHS, Script
from tests.support.habits.validation import ValidationBySums


class SchedulerForEpochs(Script):
    replaces = ("rate",)

    def objects(self):
        self.scheduler = lr_scheduler.StepLR(self.optimizer, 1, 0.8)
        return [*super().objects(), self.scheduler]

    def end_epoch(self):
        super().end_epoch()
        self.scheduler.step()


class SchedulerAfterPrepare(Script):
    replaces = ("rate",)
    needs = ("step",)

    def before_training(self):
        self.scheduler = self.run.prepare(lr_scheduler.ExponentialLR(self.optimizer, 0.97))
        super().before_training()

    def step(self):
        super().step()
        self.scheduler.step()


class Plateau(ValidationBySums):
    replaces = ("rate",)

    def objects(self):
        self.scheduler = lr_scheduler.ReduceLROnPlateau(self.optimizer, factor=0.5, patience=0, threshold=0.6)
        return [*super().objects(), self.scheduler]

    def end_epoch(self):
        super().end_epoch()
        self.scheduler.step(self.val_error)


class RateFromStep(Script):
    replaces = ("rate",)
    needs = ("step count",)

    def factor(self):
        return 0.97**self.run.step

    def train_on(self, batch):
        for group in self.optimizer.param_groups:
            group["lr"] = self.rate * self.factor()
        super().train_on(batch)


class RateFromBatchIndex(RateFromStep):
    needs = ("loader", "length", "epochs")

    def factor(self):
        return 0.5 ** ((self.epoch + self.batch_index / len(self.loader)) / EPOCHS)
