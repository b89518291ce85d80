"""Finds the provenance of the .keras files of earlier releases.

From 0.11.0 to 0.14.0, it is a member of the archive. Before, only the run's other files of the same weights have it.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from zipfile import ZipFile

_MEMBER = "nnlo.provenance.json"
#: How the name of a run's .keras file ends, and how those of its other files with the same weights do.
_TWINS = {
    "model.keras": ("weights.safetensors", "weights.pt"),
    "best.keras": ("best.safetensors", "best.pt"),
}


def read_provenance_member(archive: ZipFile) -> dict[str, Any]:
    """The provenance that a .keras file has as a member of its own; empty if it has no such member."""
    return dict(json.loads(archive.read(_MEMBER))) if _MEMBER in archive.namelist() else {}


def list_twin_files(path: Path) -> list[Path]:
    """The paths at which the run that wrote `path` would have written the same weights. They may hold any others."""
    return [
        path.with_name(path.name.removesuffix(ending) + other)
        for ending, others in _TWINS.items()
        if path.name.endswith(ending)
        for other in others
    ]
