"""The usual training script, in parts that habits override."""

import copy
import signal
from dataclasses import dataclass, field

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset

import nnlo
from tests.support.habits.plain import PlainRun

EPOCHS = 3
STEPS_PER_EPOCH = 5
"""The length of an epoch where no loader sets it."""
WIDTH = 4
LOGGED = ("error", "val_error", "val_batch_error", "test_error")


class Points(Dataset):
    """A regression that a few steps improve. A sample has features, targets and its row."""

    def __init__(self, length, seed=0):
        self.x = torch.randn(200, WIDTH, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))
        self.length = length
        self.scale = 1.0
        self.augment = None

    def __len__(self):
        return self.length

    def __getitem__(self, row):
        x = self.augment(self.x[row]) if self.augment else self.x[row]
        return self.scale * x, 1.5 + 0.3 * self.x[row, :2], row

    def whole(self):
        return self[torch.arange(self.length)]


class Variables:
    """Attributes that a checkpoint holds."""

    def __init__(self, **values):
        self.load_state_dict(values)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


@dataclass
class Drawn:
    """What a worker has drawn, by the number of the batch: for the whole batch, and for its samples."""

    scales: dict = field(default_factory=dict)
    noise: dict = field(default_factory=dict)

    @classmethod
    def join(cls, of_workers):
        """The first worker's decisions, and the noise of all samples."""
        first = of_workers[0]
        return cls(
            first.scales, {number: torch.cat([own.noise[number] for own in of_workers]) for number in first.noise}
        )


def error_of(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


class Script:
    """One start of the script on one worker, or in plain torch with the batches of all workers joined.

    Args:
        stop_at: The number of batches after which the last worker gets SIGUSR1.
        replayed: The rows of each batch, for plain torch to repeat an order that nnlo has drawn.
        drawn: The `Drawn` of the workers, for plain torch to repeat.
    """

    #: The parts of the script that a habit replaces. No other habit of the loop may replace or need them.
    replaces = ()
    #: The parts that a habit needs as they are here.
    needs = ()
    #: False if modes other than allreduce may refuse the habit.
    suits_all_modes = True
    can_resume = True
    can_split = True
    must_split = False
    #: False if the first loader cannot have `sample_sizes`, or if the result then differs from that of plain torch.
    takes_sizes = True
    #: The keywords of `nnlo.init` that a habit sets to True. A loop with any runs in allreduce.
    switches = ()
    #: The other changes that a habit needs for split batches, and that a wrong conversion leaves out.
    cures = ()
    #: False if the loop calls neither `run.epochs` nor `run.steps`, which divide the history.
    declares_epochs = True
    has_random_order = False
    #: False if noise or rounding depends on how a batch is divided.
    is_exact = True
    #: False if it does so even with fixed micro-batches.
    is_exact_if_fixed = True
    #: True if the dataset draws random numbers, which are equal on any ranks, but not those of plain torch.
    augments = False
    #: The options `micro_batch` and `fixed_micro_batches`.
    micro_batch = None
    is_fixed = False
    #: A part of each warning that a habit may get, although the loop is right.
    warnings = ()
    tolerance = 1e-9
    #: What `run.backward` gets as `batch` and as `reduction`.
    named_batch = None
    reduction = "mean"

    def __init__(self, run, case, folder, stop_at=None, replayed=None, drawn=None):
        self.run = run
        self.case = case
        self.folder = folder
        self.stop_at = stop_at
        self.replayed = replayed
        self.drawn = drawn or Drawn()
        self.is_plain = isinstance(run, PlainRun)
        self.batch_size = case.global_batch if self.is_plain or case.splits else case.batch_size
        self.rate = 0.03 if case.mode == "vote" else 0.1
        self.progress = Variables(batches=0)
        self.figures = {}
        self.rows = []

    def main(self):
        """Train, and return the final states and the logged values."""
        self.seed()
        self.dataset = Points(self.count_samples())
        self.model = self.make_model()
        self.optimizer = self.make_optimizer()
        self.loader = self.make_loader()
        self.prepare()
        first_error = error_of(self.model, Points(50).whole()).item()
        self.before_training()
        self.train()
        self.after_training()
        history = self.run.finish()
        self.error_ratio = error_of(self.model, Points(50).whole()).item() / first_error
        result = copy.deepcopy(self.states())
        if self.declares_epochs and history is not None:
            entries = history["epochs"]
            result["history"] = [{name: entry[name] for name in LOGGED if name in entry} for entry in entries]
        return result

    def seed(self):
        torch.manual_seed(self.case.seed)

    def count_samples(self):
        return self.case.samples

    def make_model(self):
        layers = nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 2)
        return nn.Sequential(*layers).double()

    def make_optimizer(self):
        return self.sgd(self.model.parameters())

    def sgd(self, parameters, **options):
        momentum = 0.0 if self.case.mode in ("dsgt", "vote", "gem") else 0.3
        return torch.optim.SGD(parameters, self.rate, momentum, **options)

    def make_loader(self, kind=DataLoader, **options):
        return kind(self.dataset, self.batch_size, **options)

    def objects(self):
        """What the first call of `prepare` gets, apart from the loader."""
        return [one for one in (self.model, self.optimizer, self.progress) if one is not None]

    def prepare(self):
        if self.loader is None:
            self.run.prepare(*self.objects())
        else:
            self.loader = self.run.prepare(*self.objects(), self.loader, sample_sizes=self.list_sizes())[-1]

    def list_sizes(self):
        sizes = self.case.sample_sizes
        return sizes and sizes[: len(self.dataset)]

    def before_training(self):
        pass

    def epochs(self):
        return self.run.epochs(EPOCHS)

    def train(self):
        for epoch in self.epochs():
            self.epoch = epoch
            self.begin_epoch()
            for index, batch in enumerate(self.batches()):
                self.enumerated = index
                self.consume(batch)
            self.end_epoch()

    def begin_epoch(self):
        """May run several times for an epoch, as after a resume."""

    def batches(self):
        return self.loader

    @property
    def batch_index(self):
        return self.enumerated if self.is_plain else self.run.batch_index

    def real_samples(self, batch):
        """The size of the latest batch, which is 0 for a padding batch."""
        return len(batch[0]) if self.is_plain or self.loader is None else self.run.samples

    def consume(self, batch):
        if self.replayed:
            rows = self.replayed[self.progress.batches]
            assert len(rows) == len(batch[0]), f"batch {self.progress.batches} has the rows {rows}"
            batch = self.dataset[torch.tensor(rows)]
        self.rows.append(batch[2][: self.real_samples(batch)].tolist())
        self.train_on(batch)
        self.progress.batches += 1
        if self.progress.batches == self.stop_at and self.run.worker == self.run.num_workers - 1:
            signal.raise_signal(signal.SIGUSR1)

    def train_on(self, batch):
        self.update(batch)

    def update(self, batch):
        self.model.zero_grad()
        self.add_gradient(batch)
        self.step()

    def add_gradient(self, batch):
        self.backward(self.loss(batch), self.weight(batch))

    def loss(self, batch):
        return error_of(self.forward, batch)

    def forward(self, x):
        return self.model(x)

    def weight(self, batch):
        return None

    def backward(self, loss, samples):
        reduction = "mean" if "reduction" in self.case.left_out else self.reduction
        self.run.backward(loss, samples=samples, batch=self.named_batch, reduction=reduction)

    def gather_for_loss(self, value):
        if "gather" in self.case.left_out:
            return value
        return nnlo.gather(value)

    def step(self):
        self.apply_gradient()

    def apply_gradient(self):
        self.optimizer.step()

    def end_epoch(self):
        pass

    def after_training(self):
        pass

    def states(self):
        return {"model": self.model.state_dict()}

    def split(self, rows):
        """This worker's part of a global batch that the script has drawn."""
        if self.case.splits and not self.is_plain:
            return self.run.split(rows)
        return rows.tensor_split(self.run.num_workers)[self.run.worker]

    def report(self, name, value):
        """Note a figure that the script would print."""
        self.figures[f"{name} after {self.progress.batches} batches"] = copy.deepcopy(value)

    def log(self, name, value, samples=1):
        """Write to the history. nnlo has to know the number of samples without being told."""
        if self.is_plain:
            self.run.log_weighted(name, value, samples)
        else:
            self.run.log(**{name: value})
