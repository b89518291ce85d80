"""The folder that holds a job's messages to one tracker until all are delivered."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from nnlo.io_errors import take_advisory_lock
from nnlo.runtime.status import read_json

#: The variables that say where a run goes, without their library's prefix.
_DESTINATION = {
    "mlflow": ("TRACKING_URI", "EXPERIMENT_NAME", "EXPERIMENT_ID", "RUN_ID", "WORKSPACE", "ALLOW_FILE_STORE"),
    "wandb": ("BASE_URL", "MODE", "DIR", "ENTITY", "PROJECT", "RUN_ID", "RUN_GROUP", "NAME"),
}


@dataclass(frozen=True)
class Outbox:
    """A folder with the messages, the description of their job, and the ledger of what has been delivered."""

    folder: Path

    @classmethod
    def create(cls, tracker: str, ledger: Path | None) -> Outbox:
        """A new outbox; if possible in the working directory, which outlasts a node's temporary files."""
        prefix = f".nnlo-{tracker}-"
        try:
            folder = Path(tempfile.mkdtemp(prefix=prefix, dir=os.getcwd()))
        except OSError:
            folder = Path(tempfile.mkdtemp(prefix=prefix))
        variables = {}
        for name in (f"{tracker.upper()}_{suffix}" for suffix in _DESTINATION[tracker]):
            if value := os.environ.get(name):
                may_have_credentials = "://" in value and ("@" in value or "?" in value)
                variables[name] = None if may_have_credentials else value
        job = {
            "tracker": tracker,
            "ledger": ledger and str(ledger),
            "program": sys.argv[0],
            "directory": os.getcwd(),
            "variables": variables,
        }
        (folder / "job.json").write_text(json.dumps(job), encoding="utf-8")
        return cls(folder)

    @property
    def messages(self) -> Path:
        return self.folder / "messages.jsonl"

    @property
    def ledger(self) -> Path:
        return self.folder / "ledger.json"

    @property
    def command(self) -> str:
        """The command that delivers the rest."""
        return f"nnlo send {shlex.quote(str(self.folder))}"

    def read_job(self) -> dict[str, Any]:
        """The description that `create` has stored; empty if the folder is no outbox."""
        return read_json(self.folder / "job.json")

    def open_messages(self) -> BinaryIO:
        """The messages, locked for one sender. Waits while another sender has them."""
        file = self.messages.open("r+b")
        take_advisory_lock(file.fileno(), self.messages, waits=True)
        return file

    def remove(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
