"""Inspects the data before training: number and form of the samples in each file, and a small batch to try.

Each rank inspects its share of the files. The results are shared, so each fault is reported only once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field

import numpy as np

from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.base import Array, Arrays, Data, as_list, form, rows
from nnlo.data.hdf5.missing import NoDataset, wrong_name
from nnlo.data.index import Index
from nnlo.data.schema import FileLayout, Schema, describe_repeated_source
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.manager.file_consistency import same_files

#: The number of bad files that an error message names.
NAMED_FILES = 10
#: The number of samples to try the model on before training.
SAMPLE_ROWS = 2


@dataclass
class FileSummary:
    """What the inspection of one file has found.

    Attributes:
        samples: The number of samples.
        form: The types and shapes of one sample.
        layout: What else the file says about its samples.
        fault: Why the file cannot be used; empty if it can.
        absent: For a missing dataset or column, what `wrong_name` needs.
    """

    samples: int = 0
    form: str = ""
    layout: FileLayout = field(default_factory=FileLayout)
    fault: str = ""
    absent: Sequence[str] = ()


@dataclass(frozen=True)
class ProbeBatch:
    """A few samples; `bytes_each` is the size of one, `form` describes it in words, `schema` their files."""

    x: Arrays
    y: Arrays
    schema: Schema | None = None

    @property
    def arrays(self) -> list[Array]:
        return [np.asarray(a) for a in (*as_list(self.x), *as_list(self.y))]

    @property
    def bytes_each(self) -> int:
        return sum(a.nbytes for a in self.arrays) // max(1, rows(self.y))

    @property
    def form(self) -> str:
        return form(self.arrays)


async def count_files(transport: Transport, data: Data, files: Sequence[str], flag: str, warns: bool = True) -> Index:
    """Inspect the files of a list as `inspect_files` does; with `warns`, warn of rows that were never written.

    Returns:
        The index of their samples.

    Raises:
        DataError: On every rank, naming the bad files.
    """
    found = await inspect_files(transport, data, files, flag)
    if files and (wrong := wrong_name(files, [one.absent for one in found], flag)):
        await raise_on_all(transport, wrong)
    if faults := [one.fault for one in found if one.fault]:
        await raise_on_all(transport, DataError(f"{_join_first(faults)}: correct the list ({flag}) or the files"))
    unwritten = {file: one.layout.unwritten for file, one in zip(files, found, strict=True) if one.layout.unwritten}
    if warns and unwritten and transport.rank == 0:
        texts = _join_first([f"{file}: {', '.join(texts)}" for file, texts in unwritten.items()])
        LOG.warning("%s: they are read as zeros or the fill value: complete the files, or drop them (%s)", texts, flag)
    if warns and transport.rank == 0 and (repeated := describe_repeated_source(files, [one.layout for one in found])):
        LOG.warning("%s: list only one of them (%s)", repeated, flag)
    return Index.of(files, [one.samples for one in found])


async def inspect_files(transport: Transport, data: Data, files: Sequence[str], flag: str) -> list[FileSummary]:
    """Inspect the files of a list on all ranks, compare them, and set `data.schema` to what they have in common.

    Args:
        transport: All ranks of the job.
        data: Reads the files. If it has a schema already, the files must match that as well.
        files: The list.
        flag: The flag that gave the list.

    Returns:
        A summary of each file; one that differs from those before it has a fault. Empty files are not compared.

    Raises:
        DataError: On every rank, if the ranks have different lists.
    """
    await same_files(transport, files, flag)
    own = files[transport.rank :: transport.size]
    told = await all_gather_object(
        transport, await run_on_all(transport, lambda: [asdict(_inspect(data, file)) for file in own])
    )
    summaries = []
    for number, file in enumerate(files):
        sent = told[number % transport.size][number // transport.size]
        one = FileSummary(**{**sent, "layout": FileLayout(**sent["layout"])})
        if one.samples:
            try:
                data.schema = (data.schema or Schema(file, one.form, one.layout)).merge(file, one.form, one.layout)
            except DataError as error:
                one.fault = str(error)
        summaries.append(one)
    return summaries


def _inspect(data: Data, file: str) -> FileSummary:
    try:
        return FileSummary(*data.inspect_file(file), data.describe_file(file))
    except NoDataset as error:
        return FileSummary(fault=str(error), absent=(error.what, error.there, error.flag))
    except DataError as error:
        return FileSummary(fault=str(error))
    except OSError as error:
        return FileSummary(fault=f"{file}: {error.strerror or error}")


def _join_first(texts: Sequence[str]) -> str:
    more = [f"and {len(texts) - NAMED_FILES} more files"] if len(texts) > NAMED_FILES else []
    return "; ".join([*texts[:NAMED_FILES], *more])


def first_rows(data: Data, index: Index) -> ProbeBatch:
    """The first few samples."""
    x, y = index.read(data, 0, min(SAMPLE_ROWS, index.samples))
    return ProbeBatch(x, y, data.schema)


def first_batch(data: Data) -> ProbeBatch | None:
    """The first batch of a user's generator that is not empty; None if there is none."""
    return next((ProbeBatch(x, y) for x, y in data.checked_batches() if rows(y)), None)


@contextmanager
def add_data_hint(schema: Schema | None) -> Iterator[None]:
    """Add to an error of trying the model which other way of reading the files of `schema` may be meant."""
    try:
        yield
    except OptionsError as error:
        if schema is None or not schema.layout.hint:
            raise
        raise OptionsError(f"{error}; in {schema.file}, {schema.layout.hint}") from error
