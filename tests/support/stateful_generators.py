"""Subclasses whose `generate_data` leaves something on its object, and the checks that hold at any number of ranks."""

import logging.handlers
import random
import signal
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn

import nnlo
from nnlo.errors import Preempted
from nnlo.logs import LOG, WARNED_ONCE

BATCH = 6
FILES = [str(number) for number in range(6)]
FILE_ROWS = 12
SAMPLES = len(FILES) * FILE_ROWS
X = np.cos(np.arange(SAMPLES * 3.0)).reshape(SAMPLES, 3)
Y = np.arange(SAMPLES) % 3


def list_rows(names):
    return np.concatenate([np.arange(FILE_ROWS) + FILE_ROWS * int(name) for name in names])


class Rows(nnlo.Data):
    """Yields the rows that `choose_rows` names."""

    def __init__(self):
        super().__init__(BATCH)
        self.names = list(FILES)
        self.order = np.arange(SAMPLES)
        self.tensor = torch.arange(SAMPLES)
        self.rng = np.random.default_rng(1)

    def choose_rows(self):
        return list_rows(self.file_names)

    def make_labels(self, rows):
        return Y[rows]

    def generate_data(self):
        rows = self.choose_rows()
        for start in range(0, len(rows) - self.batch_size + 1, self.batch_size):
            batch = rows[start : start + self.batch_size]
            yield X[batch], self.make_labels(batch)


class NumpyNames(Rows):
    def choose_rows(self):
        np.random.shuffle(self.file_names)
        return np.random.permutation(list_rows(self.file_names))


class PythonNames(Rows):
    def choose_rows(self):
        self.scratch = object()  # as an open file, which no checkpoint can hold
        random.shuffle(self.file_names)
        return list_rows(self.file_names)


class Reversal(Rows):
    def choose_rows(self):
        self.file_names.reverse()
        return list_rows(self.file_names)


class Rotation(Rows):
    def choose_rows(self):
        self.file_names = [*self.file_names[1:], self.file_names[0]]
        return list_rows(self.file_names)


class OwnList(Rows):
    def choose_rows(self):
        random.shuffle(self.names)
        return list_rows(self.names)


class OwnArray(Rows):
    def choose_rows(self):
        np.random.shuffle(self.order)
        return self.order


class OwnTensor(Rows):
    def choose_rows(self):
        self.tensor = self.tensor[torch.randperm(SAMPLES)]
        return self.tensor.numpy()


class OwnGenerator(Rows):
    def choose_rows(self):
        self.rng.shuffle(self.file_names)
        return self.rng.permutation(list_rows(self.file_names))


class Counter(Rows):
    passes = 0

    def choose_rows(self):
        self.passes += 1
        return np.random.default_rng(self.passes).permutation(SAMPLES)


class NamesWithLabels(Rows):
    """Keeps a second list in step with the file names, so restoring only their order would give wrong labels."""

    def set_file_names(self, names):
        super().set_file_names(names)
        self.names = list(names)

    def choose_rows(self):
        order = np.random.permutation(len(self.names))
        self.file_names = [self.file_names[place] for place in order]
        self.names = [self.names[place] for place in order]
        assert self.file_names == self.names
        return list_rows(self.file_names)


#: Those whose state a checkpoint keeps.
RESUMABLE = ["NumpyNames", "PythonNames", "Reversal", "OwnGenerator"]
KINDS = {
    kind.__name__: kind
    for kind in (NumpyNames, PythonNames, Reversal, OwnGenerator, Rotation, OwnList, OwnArray, OwnTensor, Counter)
}


class Interrupter(nnlo.Callback):
    def __init__(self, samples):
        self.samples = samples

    def on_train_batch_end(self, batch, logs):
        if 0 < self.samples <= logs["samples"]:
            self.samples = 0
            signal.raise_signal(signal.SIGUSR1)


@contextmanager
def record_warnings():
    """A list that has the texts of the body's warnings afterwards."""
    WARNED_ONCE.clear()
    handler = logging.handlers.BufferingHandler(1000)
    handler.setLevel(logging.WARNING)
    texts = []
    LOG.addHandler(handler)
    try:
        yield texts
    finally:
        LOG.removeHandler(handler)
        texts += [record.getMessage() for record in handler.buffer if not getattr(record, "is_unlogged", False)]


def make_model():
    torch.manual_seed(0)
    return nn.Linear(3, 3, dtype=torch.float64)


def train(comm, data, val_data=None, files=FILES, **options):
    """Returns the weights."""
    data.set_file_names(files)
    model = make_model()
    defaults = {"loss": "cross_entropy", "optimizer": "sgd", "lr": 0.5, "epochs": 4, "seed": 4, "device": "cpu"}
    nnlo.fit(model, data, val_data, comm=comm, verbose=False, **defaults | options)
    return model.weight.detach()


class Builder(nnlo.ModelBuilder):
    def build_model(self):
        return make_model()


def make_manager(comm, data, val_list, **options):
    algo = nnlo.Algo("sgd", lr=0.1)
    options.setdefault("split_batches", False)  # Downpour
    return nnlo.MPIManager(comm, data, algo, Builder(), 2, FILES, val_list, output=None, verbose=False, **options)


def interrupt(comm, data, folder, samples, **options):
    """Leave a checkpoint from after that many samples; returns the options that resume from it."""
    options |= {"checkpoint": folder / "checkpoint", "restore": "auto"}
    try:
        train(comm, data, callbacks=[Interrupter(samples)], **options)
    except Preempted:
        return options | {"callbacks": [Interrupter(0)]}
    raise AssertionError("the training was not interrupted")


def make_counted(count, base=Rows):
    """An object whose `count_data` is this function of it."""
    return type("Counted", (base,), {"count_data": count})()


def make_labelled(make_labels):
    """An object whose labels are this function of the rows."""
    return type("Labelled", (Rows,), {"make_labels": staticmethod(make_labels)})()
