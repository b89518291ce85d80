"""Errors for missing datasets: one for the whole list if the name is wrong, rather than one for each file."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.errors import DataError

_RECIPES = "the manual's 'Other layouts of HDF5 files'"
#: The way to read files whose samples are not the rows of their datasets.
OTHER_LAYOUTS = f"write a Dataset or a load_data(), as in {_RECIPES}"
#: The layouts in which a dataset is missing although its name is right.
SCATTERED_SAMPLES = f"for a group for each sample, or labels in a second file, see {_RECIPES}"


class MissingDatasetError(DataError):
    """A file lacks the dataset `name`, or that column of `table`.

    Attributes:
        what: What is missing, as text.
        there: What the file or table has instead, as text.
        flag: The flag that gave the name.
    """

    def __init__(self, file: str, name: str, there: str, flag: str, table: str | None = None) -> None:
        self.what = f"dataset '{name}'" if table is None else f"column '{name}' of '{table}'"
        self.there = there
        self.flag = flag
        super().__init__(f"{file}: has no {self.what}: it has {there} ({flag})")


def common_missing_error(files: Sequence[str], absent: Sequence[Sequence[str]], flag: str) -> DataError | None:
    """One error for a dataset name that no file of the list has.

    Args:
        files: The list.
        absent: For each file, the `what`, `contents` and `flag` of its `MissingDatasetError`; empty if it has none.
        flag: The flag that gave the list.

    Returns:
        None unless all files lack the same dataset.
    """
    if not all(absent) or len({(name, name_flag) for name, _, name_flag in absent}) != 1:
        return None
    name, contents, name_flag = absent[0]
    rest = len(files) - 1
    more = ""
    subject = "it has"
    if rest:
        noun = "files" if rest > 1 else "file"
        more = f" and {rest} more {noun}"
        are_alike = len({other for _, other, _ in absent}) == 1
        subject = "they have" if are_alike else "the first has"
    fix = f"correct {name_flag}, or the list ({flag}); {SCATTERED_SAMPLES}"
    return DataError(f"no {name} in {files[0]}{more}: {subject} {contents}: {fix}")
