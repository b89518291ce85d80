"""Chooses the features and the labels of samples whose parts have names: dicts, named tuples and graphs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import h5py

from nnlo.data.hdf5.files import find_member
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.options import split_words
from nnlo.tensors.structure import LABEL_NAMES, Inputs, get_entry


@dataclass
class SampleKeys:
    """The names that the user has given for the parts of data that are no files.

    Attributes:
        features: The keys of the model's inputs.
        labels: The keys of the labels.
        feature_columns: The columns of a table to stack as the input.
        label_columns: The columns of a table to stack as the labels.
        needs_labels: False if the named labels may be missing, as in a prediction.
        may_name_files: Whether the job has files too, so that the samples need not have these names.
        has_step: Whether the training has a step of the user's, which takes the samples apart by itself.
        warns: Whether to warn, once, if the samples lack these names.
    """

    features: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    feature_columns: tuple[str, ...] = ()
    label_columns: tuple[str, ...] = ()
    needs_labels: bool = True
    may_name_files: bool = False
    has_step: bool = False
    warns: bool = True

    @classmethod
    def of(cls, options: Mapping[str, Any], **settings: bool) -> SampleKeys:
        """The names in the checked options that the user has given."""
        return cls(
            tuple(split_words(options.get("features_name", ""))),
            tuple(split_words(options.get("labels_name", ""))),
            options.get("feature_columns") or (),
            options.get("label_columns") or (),
            **settings,
        )

    def select(self, batch: Any) -> Any:
        """The named parts of a batch as (x, y), or x if it has no labels. A batch that lacks a key stays as it is."""
        if not (self.features or self.labels):
            return batch
        try:
            if type(batch) in (tuple, list) and len(batch) <= 2 and any(map(_has_names, batch)):
                return self._select_in_pair(*batch)
            if _has_names(batch):
                return self._split(batch)
        except OptionsError as error:
            self.warn_of_unused(f"{error}, which now has no effect")
        else:
            self.warn_of_no_effect("unless the data are files, or have parts with names")
        return batch

    def warn_of_no_effect(self, reason: str) -> None:
        """As `warn_of_unused`, with the flag that the user has given."""
        flag = "--features-name" if self.features else "--labels-name"
        self.warn_of_unused(f"{flag} has no effect {reason}: drop it")

    def warn_of_unused(self, message: str) -> None:
        """Warn once that the names are not used, unless they may be meant for files."""
        if self.warns and not self.may_name_files:
            self.warns = False
            LOG.warning("%s", message)

    def take_features(self, container: Any) -> Any:
        """The entry that `features` names, or several as `Inputs`. Raises OptionsError for a missing key."""
        entries = _take(container, self.features, "--features-name")
        return entries[0] if len(entries) == 1 else Inputs(entries)

    def _split(self, batch: Any) -> Any:
        x = batch
        if self.features:
            x = self.take_features(batch)
        elif isinstance(batch, Mapping):
            x = {key: value for key, value in batch.items() if key not in self.labels}
        usual = [key for key in LABEL_NAMES if key not in self.features and find_entry(batch, key) is not None]
        names = self.labels or usual[:1]
        if not names or not (self.needs_labels or all(find_entry(batch, key) is not None for key in names)):
            return x
        return x, _take_labels(batch, names)

    def _select_in_pair(self, x: Any, y: Any = None) -> Any:
        if y is None:
            return self._split(x)
        if self.labels:
            y = _take_labels(y if _has_names(y) else x, self.labels)
        return self.take_features(x) if self.features else x, y


def find_entry(container: Any, name: str) -> Any:
    """Like `get_entry`, and like `find_member` for a group of h5py."""
    return find_member(container, name) if isinstance(container, h5py.Group) else get_entry(container, name)


def _has_names(part: Any) -> bool:
    if isinstance(part, Mapping) or hasattr(part, "_fields"):
        return True
    return not isinstance(part, (tuple, list)) and not hasattr(part, "shape")


def _take_labels(container: Any, names: Sequence[str]) -> Any:
    entries = _take(container, names, "--labels-name")
    return entries[0] if len(entries) == 1 else entries


def _take(container: Any, names: Sequence[str], flag: str) -> list[Any]:
    entries = [find_entry(container, name) for name in names]
    for name, entry in zip(names, entries, strict=True):
        if entry is None:
            keys = container.keys() if hasattr(container, "keys") else getattr(container, "_fields", ())
            others = f", but {', '.join(map(str, keys))}" if keys else ""
            raise OptionsError(f"the samples have no '{name}'{others}: correct {flag}")
    return entries
