"""The base of callbacks that write files: it chooses the path and checks that it is free."""

from __future__ import annotations

from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.storage.io.files import check_writable
from nnlo.training.callbacks import Callback


class OutputCallback(Callback):
    """Base of callbacks that write files, under the run's name in its output folder or elsewhere."""

    may_stop = False

    def reserve_output(self, ending: str) -> Path:
        """Reserve the run's file with that ending for this callback. Raises OptionsError without an output folder."""
        files = self.manager.files
        if files is None:
            raise OptionsError(f"{type(self).__name__} has no place for its files: give the manager an output folder")
        path: Path = files.path_for(ending)
        self.reserve_path(path, f"--output {files.folder}", "give another --trial-name")
        return path

    def reserve_path(self, path: Path, subject: str, advice: str) -> None:
        """Reserve `path` for this callback.

        Args:
            path: The file or folder.
            subject: What an error message begins with, such as the flag.
            advice: What the message advises if the path exists.

        Raises:
            OptionsError: If it cannot be written, or has another writer.
        """
        check_writable(path.parent, [path], self.manager.overwrite, subject, advice)
        files = self.manager.files
        if files is not None:
            files.reserve(self, path)
