"""Data loading: files and file lists, the sample order, the batch scheduler, and loaders that yield tensors.

`open_data` in `data/sources.py` turns any data into a `Data`, for training and prediction alike. Arrays of any library
become an `ArrayDataset` (`data/arrays/`), which reads the rows of one batch at a time. `SampleKeys` picks the parts
that the user has named: of arrays once, and of samples in each batch. Files without labels pass the shuffle buffer with
labels of width 0. `model/inputs.py` then decides how `forward` gets a batch. Arrays and files describe the columns and
dimensions of each array as `ArrayNames`, which `data/arrays/names.py` compares. The provenance stores those of the
training, for later predictions.

With `--split-batches`, every worker is assigned all batches, and its loader asks a `BatchCut` (`data/cut.py`) for its
rows of each. With `SampleSizes`, the loader first sorts the batch, and the cut moves its bounds. The position in an
epoch is then one batch number, whatever the workers. Large files are ordered in streams, so that a worker reads only
some windows: by a `StreamedShuffle`, or for large chunks an `AlignedShuffle`, as `manager/order/order_choices.py`
decides.

`PartKeys` (`data/datasets/reading.py`) reads a part of a dataset's batch, in `fit` and in loops: it seeds each sample,
and collates each micro-batch. For a loss that gets the whole batch, it collates the part too, and a `WholeCollation`
(`data/datasets/whole_collation.py`) takes the micro-batches from its rows. `manager/setup/collation.py` decides that
for `fit`, and the function's first run for `run.accumulate`. If the step raises an error on these rows, `Attempts`
(`model/micro_batches/attempts.py`) runs it again on micro-batches that were collated apart; after a gather, on all
workers together. A `StreamPartsLoader` gives a stream's own `collate_fn` the worker's samples. Any other stream, and
data with `--collate-whole`, is read whole by a `RowsLoader`, and a `BatchLayout` (`data/datasets/layout.py`) finds the
samples in each batch.

Between CPU hosts, the model's buffers travel with the round's statistics. From these statistics, each worker's
`SharePolicy` (`roles/peers/shares.py`) derives the same `--batch-shares auto`. A change takes effect beyond the batches
that any worker has read ahead.
"""

from nnlo.data.base import Data
from nnlo.data.h5 import H5Data
from nnlo.data.sources import as_data, names_files

__all__ = ["Data", "H5Data", "as_data", "names_files"]
