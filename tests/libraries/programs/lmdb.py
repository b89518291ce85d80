"""Samples in a key-value store, which all ranks read."""

import pickle

import lmdb
from torch.utils.data import DataLoader, Dataset

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure, write_once


def write():
    with lmdb.open("store") as store, store.begin(write=True) as transaction:
        for index, (x, y) in enumerate(zip(*make_samples(), strict=True)):
            transaction.put(b"%d" % index, pickle.dumps((x.numpy(), int(y))))


class Records(Dataset):
    def __init__(self, store):
        self.store = store

    def __len__(self):
        return self.store.stat()["entries"]

    def __getitem__(self, index):
        with self.store.begin() as transaction:
            return pickle.loads(transaction.get(b"%d" % index))


def train(**options):
    with lmdb.open("store", readonly=True, lock=False) as store:
        return fit(make_classifier(), DataLoader(Records(store), batch_size=BATCH, shuffle=True), **options)


write_once(write)
measure("lmdb", train)
