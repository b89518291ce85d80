"""Chunks of a ROOT tree, as ready batches."""

import uproot
from torch.utils.data import DataLoader, IterableDataset

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure, write_once


def write():
    x, y = make_samples()
    with uproot.recreate("events.root") as file:
        tree = file.mktree("events", {"x": ("float32", (6,)), "y": "int64"})
        tree.extend({"x": x.numpy(), "y": y.numpy()})


class Chunks(IterableDataset):
    def __iter__(self):
        for chunk in uproot.iterate("events.root:events", step_size=BATCH, library="np"):
            yield chunk["x"], chunk["y"]


def train(**options):
    return fit(make_classifier(), DataLoader(Chunks(), batch_size=None), **options)


write_once(write)
measure("uproot.iterate", train)
