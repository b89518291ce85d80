"""`Preparer`, which describes how a data set is made, and `Prepared`, the result.

Import of pooch, the optional package that downloads data sets.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.data.prepare.writer import Split
from nnlo.errors import OptionsError


@dataclass(frozen=True)
class Preparer:
    """How one data set is made.

    `load(source)` returns its samples; `source` is the user's folder of downloaded files, or None.
    `pieces` are the default numbers of files for training and test samples, `suits` the training options
    (by name) that suit a set of this size, and `model` is a ready-made model that takes its samples.
    `at_hand` means that it can be made without source files and without downloading anything.
    """

    load: Callable[[Path | None], Split]
    pieces: tuple[int, int]
    suits: Mapping[str, int]
    model: str = "mnist"
    at_hand: bool = False


@dataclass(frozen=True)
class Prepared:
    """A data set on disk: its file lists, and the numbers of (training, test) files that they name.

    `samples` are the numbers of (training, test) samples if the set was made just now, None if it already existed.
    """

    name: str
    train_list: Path
    test_list: Path
    pieces: tuple[int, int]
    samples: tuple[int, int] | None


def import_pooch(data_set: str, files: str) -> Any:
    """The module pooch, set to log warnings only. Raises OptionsError if it is not installed."""
    try:
        import pooch
    except ImportError:
        raise OptionsError(
            f"fetching {data_set} needs pooch: pip install pooch, or give {files} with --source"
        ) from None
    pooch.get_logger().setLevel(logging.WARNING)
    return pooch
