"""`nnlo.predict` and `nnlo.evaluate` never give a rank the results for the data of another rank."""

import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

import nnlo
from nnlo.errors import DataError
from tests.mpi.bodies import bodies_test
from tests.support.hdf5 import write

test = bodies_test(ranks=(3,), sampled=True)

X, OTHER = torch.randn(2, 301, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
REFUSAL = "has other samples than rank 0"


class Rows(Dataset):
    def __init__(self, x):
        self.x = x

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        return self.x[row], Y[row]


class Stream(IterableDataset):
    def __init__(self, x):
        self.x = x

    def __iter__(self):
        return iter(self.x)


def make_model():
    torch.manual_seed(0)
    return nn.Linear(4, 2)


def change_one_number(x):
    x = x.clone()
    x[101, 2] += 0.1
    return x


#: For each kind: how to make the data from rows, and the rows that the last rank has instead of X.
KINDS = {
    "one number": (lambda x: (x, Y), change_one_number(X)),
    "numpy": (lambda x: (x.numpy(), Y.numpy()), change_one_number(X)),
    "order": (lambda x: {"input": x, "labels": Y}, X.flip(0)),
    "length": (lambda x: (x, Y[: len(x)]), X[:200]),
    "loader": (lambda x: DataLoader(TensorDataset(x, Y), 7, shuffle=True), change_one_number(X)),
    "dataset": (Rows, OTHER),
    "subset": (lambda x: Subset(Rows(x), range(301)), OTHER),
    "list": (lambda x: list(zip(x, Y, strict=True)), OTHER),
}


@pytest.mark.parametrize("kind", list(KINDS))
def body_other_data_are_refused_and_the_same_are_not(comm, kind):
    make, other = KINDS[kind]
    model = make_model()
    for call in (nnlo.predict, nnlo.evaluate):
        with pytest.raises(DataError, match=f"rank 2 {REFUSAL}"):
            call(model, make(other if comm.rank == 2 else X), comm=comm)
    rounded = X * (1 + 1e-7 * comm.rank)
    torch.testing.assert_close(nnlo.predict(model, make(rounded), comm=comm), model(X))


def body_files_may_be_copies_but_not_others_of_the_same_name(comm):
    model = make_model()
    with tempfile.TemporaryDirectory() as folder:
        file = str(Path(folder, "a.h5"))
        write(file, features=np.asarray(OTHER if comm.rank else X), labels=Y.numpy())
        for call in (nnlo.predict, nnlo.evaluate):
            with pytest.raises(DataError, match=REFUSAL):
                call(model, file, comm=comm)
        first = comm.bcast(file)
        if comm.rank:
            shutil.copy(first, file)
        torch.testing.assert_close(nnlo.predict(model, file, comm=comm), model(X))


def body_each_rank_gets_the_predictions_for_its_own_stream(comm):
    model = make_model()
    x = X[10 * comm.rank :]
    torch.testing.assert_close(nnlo.predict(model, Stream(x), comm=comm), model(x))


def body_other_data_are_refused_if_only_rank_zero_has_the_model(comm):
    model = make_model()
    nnlo.predict(model, X, comm=comm)  # after a first call, the ranks know who has a model
    for call in (nnlo.predict, nnlo.evaluate):
        with pytest.raises(DataError, match=REFUSAL):
            call(None if comm.rank else model, Rows(OTHER if comm.rank else X), comm=comm)
