"""A resumed object gets back the classes of its containers, which a checkpoint stores as plain ones."""

from collections import defaultdict, namedtuple

import pytest
import torch
from torch.optim.lr_scheduler import ConstantLR, MultiStepLR, SequentialLR

import nnlo

Last = namedtuple("Last", ["epoch"])


class Tally(nnlo.Callback):
    def __init__(self):
        self.state = {"seen": defaultdict(list), "last": Last(-1)}

    def on_epoch_end(self, epoch, logs):
        self.state["seen"][epoch].append(self.state["last"].epoch)
        self.state["last"] = Last(epoch)

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def fit(folder, epochs, **options):
    data = torch.ones(4, 2), torch.arange(4) % 2
    options |= {"checkpoint": folder, "restore": "auto", "verbose": False}
    return nnlo.fit(torch.nn.Linear(2, 2), data, lr=0.1, epochs=epochs, **options)


def test_milestones_follow_a_warm_up_that_was_resumed(tmp_path):
    def scheduler(optimizer):
        return SequentialLR(optimizer, [ConstantLR(optimizer, 0.5), MultiStepLR(optimizer, [1])], [2])

    fit(tmp_path, 1, scheduler=scheduler)
    history = fit(tmp_path, 4, scheduler=scheduler)
    assert [entry["lr"] for entry in history["epochs"]] == pytest.approx([0.05, 0.05, 0.1, 0.01])


def test_a_callback_keeps_its_defaultdict_and_its_named_tuple(tmp_path):
    fit(tmp_path, 1, callbacks=[Tally()])
    tally = Tally()
    fit(tmp_path, 2, callbacks=[tally])
    assert tally.state["seen"] == {0: [-1], 1: [0]}
