"""Adds the names of the training's columns to the files of Keras' `ModelCheckpoint`, for predictions from them."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torch import nn

from nnlo.adapter import KERAS_SUFFIXES
from nnlo.errors import describe_error
from nnlo.logs import warn_once
from nnlo.model.weight_files import get_trained_names, read_provenance
from nnlo.storage.io.weights import add_provenance


class CheckpointNames:
    """Gives the files that Keras writes in one training a provenance that holds only the names."""

    def __init__(self) -> None:
        self._written: set[Path] = set()  # a file system's clock may be too coarse to show a second write

    @contextmanager
    def add_to(self, path: Path, module: nn.Module) -> Iterator[None]:
        """A context in which Keras may write `path`. A file of an earlier run that it leaves alone stays as it is."""
        names = get_trained_names(module)
        if not names or path.suffix not in KERAS_SUFFIXES:
            yield
            return
        before = _find_change_time(path)
        yield
        after = _find_change_time(path)
        if after is None:
            return
        if after != before:
            self._written.add(path)
        if path in self._written and not read_provenance(path):
            try:
                add_provenance(path, json.dumps({"names": names}))
            except OSError as error:
                warn_once(
                    f"the order of the columns cannot be stored in '{path}' ({describe_error(error)}): to predict "
                    "from this file, give the columns in the order of the training"
                )


def _find_change_time(path: Path) -> int | None:
    """When the file was last written; None if there is no such local file."""
    return path.stat().st_mtime_ns if os.path.isfile(path) else None
