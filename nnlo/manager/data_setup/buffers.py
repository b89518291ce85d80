"""How many samples of files a rank holds in memory at once."""

from __future__ import annotations

from nnlo.data.base import Data
from nnlo.data.buffer import count_most_samples
from nnlo.data.index import SampleIndex
from nnlo.data.plan import ProbeBatch
from nnlo.training.job import BUFFER_BYTES


def count_buffer_capacity(data: Data, index: SampleIndex, sample: ProbeBatch) -> int:
    """The number of samples to hold in memory at once: at least the largest file if files can only be loaded whole."""
    fitting = max(data.batch_size, BUFFER_BYTES // max(1, sample.bytes_per_sample))
    return max(fitting, index.max_file_samples) if data.whole_files else fitting


def count_least_window(data: Data, index: SampleIndex, sample: ProbeBatch) -> int:
    """The smallest window for reading files in order without decoding a chunk many times, as far as memory allows."""
    return min(read_first_unit(data, index), count_most_samples(sample.bytes_per_sample))


def read_first_unit(data: Data, index: SampleIndex) -> int:
    """The number of samples that are decoded together: those of a chunk of the first file, or of the largest file."""
    if data.whole_files:
        return index.max_file_samples
    file, _, _ = next(index.parts(0, 1))
    return min(data.chunk_rows(file), index.max_file_samples)
