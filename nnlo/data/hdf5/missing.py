"""Errors for missing datasets: one for the whole list if the name is wrong, rather than one for each file."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.errors import DataError


class NoDataset(DataError):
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


def wrong_name(files: Sequence[str], absent: Sequence[Sequence[str]], flag: str) -> DataError | None:
    """One error for a dataset name that no file of the list has; None if the files have other faults.

    `flag` is that of the list. `absent` holds, for each file, what it lacks, what it has instead and the name's flag;
    it is empty for a file that lacks no dataset.
    """
    if not all(absent) or len({(name, given) for name, _, given in absent}) != 1:
        return None
    name, there, given = absent[0]
    rest = len(files) - 1
    more = f" and {rest} more file{'s' if rest > 1 else ''}" if rest else ""
    alike = len({other for _, other, _ in absent}) == 1
    who = "it has" if not rest else "they have" if alike else "the first has"
    return DataError(f"no {name} in {files[0]}{more}: {who} {there}: correct {given}, or the list ({flag})")
