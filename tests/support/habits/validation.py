"""Habits: validation, and other figures that a script reports."""

import torch
from torch.utils.data import DataLoader

from tests.support.habits.script import Points, Script, error_of


class ValidationBySums(Script):
    """Validates after each epoch. Its subclasses do so too, in another way or also at other times."""

    def before_training(self):
        self.val_points = Points(self.case.val_samples, seed=1)
        train = False if self.loader is None else None  # the first loader counts as one to train on
        self.val_loader = self.run.prepare(DataLoader(self.val_points, self.batch_size), train=train)
        super().before_training()

    def end_epoch(self):
        super().end_epoch()
        self.val_error = self.validate("validation")
        self.log("val_error", self.val_error)

    def validate(self, name):
        self.model.eval()
        with self.run.centre(), torch.no_grad():
            error = float(self.evaluate())
        self.model.train()
        self.report(name, error)
        return error

    def evaluate(self):
        total = count = 0
        for batch in self.val_loader:
            total += error_of(self.model, batch).item() * len(batch[0])
            count += len(batch[0])
        return self.run.mean(total / max(1, count), count)


class ValidationWithGradients(ValidationBySums):
    replaces = ("evaluation",)

    def evaluate(self):
        with torch.enable_grad():
            return super().evaluate()


class SumOverWorkers(ValidationBySums):
    replaces = ("evaluation",)

    def evaluate(self):
        errors = [(error_of(self.model, batch).item(), len(batch[0])) for batch in self.val_loader]
        count = self.run.sum(sum(size for _, size in errors))
        assert count == self.case.val_samples and isinstance(count, int)
        return self.run.sum(sum(error * size for error, size in errors)) / count


class _NoisyPoints(Points):
    def __getitem__(self, row):
        return torch.rand(())


class AugmentedTest(Script):
    def after_training(self):
        super().after_training()
        loader = self.run.prepare(DataLoader(_NoisyPoints(12), self.batch_size, num_workers=1), train=False)
        assert len({self.run.sum(sum(noise.sum().item() for noise in loader)) for _ in range(2)}) == 2


class GatherEachBatch(ValidationBySums):
    replaces = ("evaluation",)

    def evaluate(self):
        differences = torch.cat([self.run.gather(self.model(x)) - self.run.gather(y) for x, y, _ in self.val_loader])
        self.report("differences", differences)
        return differences.square().mean()


class MeanOfEachBatch(ValidationBySums):
    replaces = ("evaluation",)

    def evaluate(self):
        means = [self.run.mean(error_of(self.model, batch), len(batch[0])) for batch in self.val_loader]
        return sum(means) / len(means)


class Torchmetrics(ValidationBySums):
    replaces = ("evaluation",)

    def evaluate(self):
        from torchmetrics import MeanSquaredError  # takes seconds

        metric = MeanSquaredError().set_dtype(torch.float64)
        for x, y, _ in self.val_loader:
            metric.update(self.run.gather(self.model(x)), self.run.gather(y))
        return metric.compute()


class ValidationOnFirstWorker(ValidationBySums):
    replaces = ("evaluation",)

    def evaluate(self):
        error = error_of(self.model, self.val_points.whole()).item() if self.run.is_main else None
        return self.run.broadcast(error)


class ValidationOnTrainingLoader(ValidationBySums):
    replaces = ("evaluation",)
    needs = ("loader", "filled dataset", "epochs", "fetching", "processes")

    def evaluate(self):
        total = count = 0
        for batch in self.loader:
            total += error_of(self.model, batch).item() * self.real_samples(batch)
            count += self.real_samples(batch)
        return self.run.mean(total / max(1, count), count)


class LogEachValidationBatch(ValidationBySums):
    def end_epoch(self):
        with torch.no_grad():
            for batch in self.val_loader:
                self.log("val_batch_error", error_of(self.model, batch).item(), len(batch[0]))
        super().end_epoch()


class ValidationBeforeTraining(ValidationBySums):
    def before_training(self):
        super().before_training()
        self.validate("first validation")


class ValidationWithinEpochs(ValidationBySums):
    suits_all_modes = False

    def train_on(self, batch):
        super().train_on(batch)
        if self.progress.batches % 3 == 1:
            self.validate("validation within an epoch")


class FinalScore(ValidationBySums):
    def after_training(self):
        super().after_training()
        self.log("test_error", self.validate("test"))


class LogEachStep(Script):
    needs = ("loader", "weight")

    def train_on(self, batch):
        self.log("error", error_of(self.model, batch).item(), len(batch[0]))
        super().train_on(batch)


class MeanInEachStep(Script):
    needs = ("weight",)
    suits_all_modes = False

    def train_on(self, batch):
        self.report("error", float(self.run.mean(error_of(self.model, batch).item(), self.real_samples(batch))))
        super().train_on(batch)
