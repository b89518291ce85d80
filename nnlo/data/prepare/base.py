"""`Preparer`, which describes how a data set is made, and `Prepared`, the result."""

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

    Attributes:
        load: Returns its samples, given the user's folder of downloaded files or None, and any `settings`.
        pieces: The default numbers of files for the training and the test samples.
        suits: Defaults for training options, by name, that suit a data set of this size.
        model: A ready-made model that takes its samples.
        at_hand: Whether it can be made without source files and without a download.
        settings: The options of GetData that only this data set reads.
        alias: GetData also writes its lists as train_ALIAS.list and test_ALIAS.list, by default in the current folder.
    """

    load: Callable[..., Split]
    pieces: tuple[int, int]
    suits: Mapping[str, int]
    model: str = "mnist"
    at_hand: bool = False
    settings: tuple[str, ...] = ()
    alias: str = ""


@dataclass(frozen=True)
class Prepared:
    """A data set on disk.

    Attributes:
        pieces: The numbers of training and test files.
        samples: The numbers of training and test samples; None if the data set existed already.
    """

    name: str
    train_list: Path
    test_list: Path
    pieces: tuple[int, int]
    samples: tuple[int, int] | None


def import_pooch(data_set: str, files: str) -> Any:
    """The optional package for downloads, set to log warnings only. Raises OptionsError if it is not installed."""
    try:
        import pooch
    except ImportError:
        raise OptionsError(
            f"fetching {data_set} needs pooch: pip install pooch, or give {files} with --source"
        ) from None
    pooch.get_logger().setLevel(logging.WARNING)
    return pooch
