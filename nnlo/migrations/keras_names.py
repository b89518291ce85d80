"""The .keras files of releases before 0.11.0 have no provenance, but the run's other files of the same weights do."""

from __future__ import annotations

from pathlib import Path

#: How the name of a run's .keras file ends, and how those of its other files with the same weights do.
_TWINS = {
    "model.keras": ("weights.safetensors", "weights.pt"),
    "best.keras": ("best.safetensors", "best.pt"),
}


def list_twin_files(path: Path) -> list[Path]:
    """The paths at which the run that wrote `path` would have written the same weights. They may hold any others."""
    return [
        path.with_name(path.name.removesuffix(ending) + other)
        for ending, others in _TWINS.items()
        if path.name.endswith(ending)
        for other in others
    ]
