"""What the files of a job must have in common, and the types to which their numbers are converted."""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from nnlo.data.arrays.named_inputs import require_same_keys
from nnlo.data.arrays.names import DataNames
from nnlo.data.stamps import FileStamps, Stamp
from nnlo.errors import DataError

#: One array in the form of a sample, such as "float (28, 28)": its type and its shape.
_ARRAY_FORM = re.compile(r"\b(float|bool|u?int(?:8|16|32|64)|complex(?:64|128)) (\([\d, ]*\))")
#: The most names of an enum that a message lists.
_LISTED_NAMES = 10


@dataclass(frozen=True)
class FileLayout:
    """What a file says about its samples beyond their types and shapes. It can be sent as JSON.

    Attributes:
        datasets: The datasets that are read, as text.
        members: For each group that is read as a list, or each matrix with named columns, the names in order.
        fields: For each compound dataset that a function of the user's gets, its fields in order.
        enums: For each dataset or column of an enum type, the number of each name.
        categories: The same for each that holds the codes of categories.
        unwritten: A text on each dataset with rows that were never written.
        empty_rows: That text for features that have a row of which nothing was written.
        hint: Which option may help if the samples do not fit the model.
        sources: The real paths of the files that hold its features, if these are virtual or an external link.
        missing_labels: If the file has no labels: their name, what the file has instead, and the flag to name others.
        names: The names of the columns and dimensions of the features and the labels.
        input_keys: The keys of the inputs, if `load_data` returns them as a dict.
        chunk_rows: The rows of a chunk of its largest dataset; 0 if that is unknown.
        is_self_contained: Whether it is known to store all its values itself, without virtual datasets or links.
    """

    datasets: str = ""
    members: dict[str, list[str]] = field(default_factory=dict)
    fields: dict[str, list[str]] = field(default_factory=dict)
    enums: dict[str, dict[str, int]] = field(default_factory=dict)
    unwritten: list[str] = field(default_factory=list)
    hint: str = ""
    sources: list[str] = field(default_factory=list)
    missing_labels: list[str] = field(default_factory=list)
    categories: dict[str, dict[str, int]] = field(default_factory=dict)
    names: DataNames = field(default_factory=dict)
    input_keys: list[str] = field(default_factory=list)
    empty_rows: str = ""
    chunk_rows: int = 0
    is_self_contained: bool = False


@dataclass(frozen=True)
class FileSummary:
    """What the inspection of one file has found.

    Attributes:
        form: The types and shapes of one sample.
        fault: Why the file cannot be used; empty if it can.
        absent: For a missing dataset or column, what `common_missing_error` needs.
        content: The digest by which a later training recognizes the file; None if it has none, "" if none was taken.
        labels: All its labels, if they are small and were asked for.
        real_path: Its real path on this host.
        identity: What all its names and links on this host have in common.
        stamps: The state that the file and its sources had on this host.
    """

    samples: int = 0
    form: str = ""
    layout: FileLayout = field(default_factory=FileLayout)
    fault: str = ""
    absent: Sequence[str] = ()
    content: str | None = ""
    labels: Any = None
    real_path: str = ""
    identity: Hashable = None
    stamps: Mapping[str, Stamp] = field(default_factory=dict)


@dataclass(frozen=True)
class Schema:
    """What some files have in common.

    Attributes:
        file: The first of them.
        form: The types and shapes of a sample in that file.
        others: The other forms that occur.
        enums: All numberings of enums and categories that occur, each with its dataset or column and its first file.
        stamps: The state of each file when it was inspected.
        names: The names of columns and dimensions in the first file that has any.
        named_file: The file that `names` are from.
        contents: The `FileSummary.content` of each file of which it was taken.
    """

    file: str
    form: str
    layout: FileLayout
    others: frozenset[str] = frozenset()
    enums: tuple[tuple[str, Mapping[str, int], str], ...] = ()
    stamps: FileStamps = field(default_factory=FileStamps, compare=False, repr=False)
    names: DataNames = field(default_factory=dict)
    named_file: str = ""
    contents: dict[str, str | None] = field(default_factory=dict, compare=False, repr=False)

    @cached_property
    def types(self) -> list[np.dtype[np.generic]]:
        """For each array of a sample, the type that holds the numbers of all files."""
        forms = [[name for name, _ in _ARRAY_FORM.findall(form)] for form in (self.form, *self.others)]
        # torch computes with no uint64, and numpy would promote it to floats
        return [
            np.result_type(*(name.replace("uint64", "int64") for name in names)) for names in zip(*forms, strict=True)
        ]

    def merge(self, file: str, form: str, layout: FileLayout) -> Schema:
        """The schema with a further file. Raises DataError if its samples mean something else than the others'."""
        if self.layout.missing_labels and not layout.missing_labels:
            raise DataError(f"{file}: has labels, while {self.file} has none")
        require_same_keys(file, layout.input_keys, self.file, self.layout.input_keys)
        for name, members in layout.members.items():
            known = self.layout.members.get(name, members)
            if members != known:
                raise DataError(
                    f"{file}: '{name}' holds {', '.join(members)}, while in {self.file} it holds {', '.join(known)} "
                    "(--feature-columns and --label-columns pick by name)"
                )
        if _without_real_types(form) != _without_real_types(self.form):
            where = f" in {layout.datasets}" if layout.datasets else ""
            raise DataError(f"{file}: samples of form {form}{where}, while {self.file} has {self.form}")
        enums = self.enums
        for column, numbers in (layout.categories | layout.enums).items():
            earlier = [(other, source) for name, other, source in enums if name == column]
            for other, source in earlier:
                if conflict := describe_conflict(numbers, other):
                    kind = "enum" if column in layout.enums else "list of categories"
                    raise DataError(f"{file}: the {kind} of {column} has {conflict} in {source}")
            if all(numbers != other for other, _ in earlier):
                enums += ((column, numbers, file),)
        merged = replace(self, others=self.others | {form}, enums=enums)
        return merged if self.names else replace(merged, names=layout.names, named_file=file)


def _without_real_types(form: str) -> str:
    return _ARRAY_FORM.sub(lambda match: ("complex " if "complex" in match[1] else "") + match[2], form)


def describe_conflict(numbers: Mapping[str, int], other: Mapping[str, int]) -> str:
    """Two numberings as text, if they give a name two numbers or a number two names; else an empty string."""
    pairs = {*numbers.items(), *other.items()}
    if len(pairs) == len({name for name, _ in pairs}) == len({number for _, number in pairs}):
        return ""
    return f"{_describe_numbering(numbers, other)}, but {_describe_numbering(other, numbers)}"


def _describe_numbering(numbers: Mapping[str, int], other: Mapping[str, int]) -> str:
    """The names with their numbers; of many, the first that differ from `other`."""
    listed = sorted(numbers, key=lambda name: (numbers[name] == other.get(name), numbers[name]))[:_LISTED_NAMES]
    more = f" and {len(numbers) - len(listed)} more" if len(listed) < len(numbers) else ""
    return ", ".join(f"{name}={numbers[name]}" for name in sorted(listed, key=numbers.__getitem__)) + more


def guard_file(schema: Schema | None, file: str) -> AbstractContextManager[None]:
    """A context for reading a file. Raises DataError if that has changed since it was inspected."""
    return schema.stamps.guard(file) if schema else nullcontext()
