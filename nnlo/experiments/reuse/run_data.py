"""Where the data of a run lie. Its files are inputs of the experiment, whoever has named them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from nnlo.data.lists import FileList, resolve_files
from nnlo.data.stamps import DataStamp, stamp_files
from nnlo.errors import DataError
from nnlo.storage.provenance import DataFingerprint


class RunData(NamedTuple):
    """The data of a run.

    Attributes:
        lists: Its files, by the option that stands for them, such as "train_data".
        is_in_files: False if the user's code supplies some data as objects, whose origin nnlo cannot see.
        fingerprints: Those of some samples of these objects. They can show a change, but cannot rule one out.
    """

    lists: Mapping[str, FileList]
    is_in_files: bool
    fingerprints: Sequence[DataFingerprint] = ()

    def _list_files(self, option: str) -> list[str]:
        try:
            return resolve_files(self.lists[option], option)
        except DataError:  # which the run reports, unless the user's reader takes this name
            return [str(self.lists[option])]

    def stamp(self, origin: Path) -> DataStamp:
        """The present state of the data; see `stamp_files`."""
        digest, has_only_files = stamp_files([self._list_files(option) for option in self.lists], origin)
        if self.fingerprints:
            digest = blake2b(ascii((digest, self.fingerprints)).encode(), digest_size=8).hexdigest()
        return DataStamp(digest, has_only_files and self.is_in_files)
