"""Record batches of a Parquet file, as ready batches."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from torch.utils.data import DataLoader, IterableDataset

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure, write_once

FEATURES = list("abcdef")


def write():
    x, y = make_samples()
    columns = dict(zip(FEATURES, x.numpy().T, strict=True))
    pq.write_table(pa.table(columns | {"y": y.numpy()}), "rows.parquet")


class Batches(IterableDataset):
    def __iter__(self):
        for batch in pq.ParquetFile("rows.parquet").iter_batches(BATCH):
            yield np.stack([batch[name].to_numpy() for name in FEATURES], axis=1), batch["y"].to_numpy().copy()


def train(**options):
    return fit(make_classifier(), DataLoader(Batches(), batch_size=None), **options)


write_once(write)
measure("pyarrow's iter_batches", train)
