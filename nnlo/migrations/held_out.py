"""Converts the entry "split" of a provenance of version 0.14.0 or earlier, which lists only the last training's files.

The random stream of a file was its number in the list, which only a digest of its place tells. Of a list of more than
32 files, or with an empty file, some are missing. Its files get no streams, so they have to stay in their places.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any


def upgrade_split(split: Mapping[str, Any], digest: Callable[[Iterable[object]], str]) -> dict[str, Any]:
    """The split with the keys that it has today. `digest` is the function that has made the digests of its files."""
    upgraded = dict(split)
    if split.get("held_out"):
        upgraded.setdefault("held_out_seed", split["seed"])
    files = split.get("files")
    if not files or "place" not in files[0]:
        return upgraded
    streams = _find_streams(split, digest) if split["share"] else {}
    upgraded["files"] = [
        {key: value for key, value in entry.items() if key != "place"}
        | {"classes": split["classes"], "share": split["share"], "stream": streams.get(entry["place"])}
        for entry in files
    ]
    return upgraded


def _find_streams(split: Mapping[str, Any], digest: Callable[[Iterable[object]], str]) -> dict[str, int]:
    """The number of each file by its "place"; empty unless all files are there."""
    files = split["files"]
    if not split["is_of_files"]:
        return {files[0]["place"]: 0}
    if sum(entry["rows"] - entry["trained"] for entry in files) != split["held_out"]:
        return {}
    streams = {}
    begin = 0
    for number in range(len(files)):
        for entry in files:
            if entry["place"] == digest([(number, entry["rows"], begin + entry["rows"])]):
                streams[entry["place"]] = number
                begin += entry["rows"]
                break
    return streams
