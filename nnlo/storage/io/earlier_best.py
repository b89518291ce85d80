"""Keeps copies of the best files of a run whose scores start anew."""

from __future__ import annotations

import filecmp
import shutil
from collections.abc import Iterable
from itertools import count
from pathlib import Path

from nnlo.storage.io.atomic import atomic_write, catch_write_errors


def keep_earlier_best(paths: Iterable[Path]) -> list[str]:
    """Copy those of the files and checkpoints that exist; returns a remark for a warning if any do. Raises WriteError.

    The copy of best.pt is earlier1_best.pt, or has the next number if that name is taken by other contents.
    """
    copies = [str(_copy_to_free_name(path)) for path in paths if path.exists()]
    return [f"the earlier best files are kept as {', '.join(copies)}"] if copies else []


def _copy_to_free_name(path: Path) -> Path:
    parts = [file.relative_to(path) for file in (path, *path.rglob("*")) if file.is_file()]

    def is_free(copy: Path) -> bool:
        present = [part for part in parts if (copy / part).exists()]
        return all(filecmp.cmp(path / part, copy / part, shallow=False) for part in present)

    copy = next(filter(is_free, (path.with_name(f"earlier{number}_{path.name}") for number in count(1))))
    for part in parts:
        with catch_write_errors(copy):
            (copy / part).parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(copy / part) as scratch:
            shutil.copyfile(path / part, scratch)
    return copy
