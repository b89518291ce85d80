"""Shuffled chunks of litdata, through its own loader and through torch's."""

from litdata import StreamingDataLoader, StreamingDataset
from litdata.streaming import Cache
from torch.utils.data import DataLoader

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure, show_same_with_group, write_once


def write():
    chunks = Cache("chunks", chunk_size=16)
    for index, (x, y) in enumerate(zip(*make_samples(), strict=True)):
        chunks[index] = x, int(y)
    chunks.done()
    chunks.merge()


def train(**options):
    loader = DataLoader(StreamingDataset("chunks", shuffle=True), batch_size=BATCH)
    return fit(make_classifier(), loader, **options)


def train_with_its_loader(**options):
    loader = StreamingDataLoader(StreamingDataset("chunks", shuffle=True), batch_size=BATCH)
    return fit(make_classifier(), loader, **options)


write_once(write)
measure("litdata's StreamingDataset", train)
show_same_with_group(train)
measure("litdata's StreamingDataLoader", train_with_its_loader)
