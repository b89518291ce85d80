"""Programs without a mode keep their history and hooks, survive a lost worker, and learn of repeated reading."""

from collections import Counter
from itertools import count

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Built

FEATURES = torch.randn(48, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
DATA = FEATURES, (FEATURES.sum(1) > 0).long()
FILES = ["0", "12", "24", "36"]


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2)).double()


def fit(comm, **options):
    model = build()
    options = {"batch": 11, "epochs": 2, "optimizer": "sgd", "lr": 0.1, "verbose": False, **options}
    return nnlo.fit(model, DATA, DATA, comm=comm, **options), model.state_dict()


class Batches(nnlo.Data):
    def generate_data(self):
        for first in map(int, self.file_names):
            yield tuple(part[first : first + 12].numpy() for part in DATA)


class Hooks(nnlo.Callback):
    """Counts how often each hook has seen each key."""

    def __init__(self):
        self.seen = Counter()

    def on_train_batch_end(self, step, logs):
        self.seen.update(("batch", key) for key in logs)

    def on_test_end(self, logs):
        self.seen.update(("test", key) for key in logs)

    def on_epoch_end(self, epoch, logs):
        self.seen.update(("epoch", key) for key in logs)


def test_the_history_and_the_hooks_have_the_keys_of_downpour():
    hooks, downpour_hooks = Hooks(), Hooks()
    history, _ = fit(VirtualWorld(4), callbacks=[hooks])
    downpour_history, _ = fit(VirtualWorld(4), callbacks=[downpour_hooks], mode="downpour")
    assert history.keys() >= downpour_history.keys() - {"warnings"}
    assert hooks.seen == downpour_hooks.seen


@pytest.mark.parametrize("lost", [1, 3])
def test_a_lost_worker_leaves_the_weights_of_one_process(lost):
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(lost, 2, FaultKind.DIE)])
    history, weights = fit(world)
    assert len(history["lost"]) == 1
    torch.testing.assert_close(weights, fit(None)[1], atol=1e-9, rtol=0)


@pytest.mark.parametrize(("ranks", "splits", "lines"), [(4, None, 1), (2, None, 0), (4, True, 0), (4, False, 0)])
def test_one_line_says_that_downpour_divides_the_files(ranks, splits, lines, capsys):
    options = {"split_batches": splits, "output": None, "verbose": True}
    nnlo.MPIManager(VirtualWorld(ranks), Batches(12), nnlo.Algo(), Built(build), 2, FILES, None, **options).train()
    assert capsys.readouterr().err.count("mode='downpour' divides the files") == lines


def test_files_in_an_order_of_each_worker_are_divided_though_the_first_is_the_same():
    passes = count()

    class Unseeded(Batches):
        is_first_pass = True

        def generate_data(self):
            turn = 0 if self.is_first_pass else next(passes) % 3
            self.is_first_pass = False
            names = self.file_names
            for first in map(int, names[turn:] + names[:turn]):
                yield tuple(part[first : first + 12].numpy() for part in DATA)

        def count_data(self):
            return 12 * len(self.file_names)

    manager = nnlo.MPIManager(VirtualWorld(3), Unseeded(12), nnlo.Algo(), Built(build), 1, FILES, None, output=None)
    history = manager.train()
    assert history["arguments"]["mode"] == "downpour"
    assert history["epochs"][-1]["samples"] == 48
