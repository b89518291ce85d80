"""`nnlo send`: delivers what a job could not send to its tracker."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from nnlo.cli.command import Command
from nnlo.errors import NnloError, OptionsError
from nnlo.options import Options, build_options, option
from nnlo.reporting.tracking.client import start_sender
from nnlo.reporting.tracking.outbox import Outbox
from nnlo.version import __version__


@dataclass(frozen=True, kw_only=True)
class SendOptions(Options):
    """What to send"""

    folder: Path | None = option(None, help="the folder that the job has named", metavar="FOLDER", positional=True)


def command() -> Command:
    return Command("nnlo send", "Send a tracker what a job has left unsent.", [SendOptions], version=__version__)


def send_rest(words: Sequence[str]) -> None:
    """Deliver the outbox that a command line names. Raises NnloError if anything remains unsent."""
    folder = build_options(SendOptions, command().parse(words)).folder
    if folder is None:
        raise OptionsError("name the folder .nnlo-mlflow-... or .nnlo-wandb-... that the job has left")
    outbox = Outbox(folder.absolute())
    job = outbox.read_job()
    if "tracker" not in job or not outbox.messages.is_file():
        raise OptionsError(f"{outbox.folder} has nothing to send: all has arrived, or the job named another folder")
    for name, value in job["variables"].items():
        if value is not None:
            os.environ.setdefault(name, value)
        elif name not in os.environ:
            raise OptionsError(f"{name} was not stored, since it may hold credentials: set it as for the job")
    with suppress(OSError):  # a local store's path may be relative
        os.chdir(job["directory"])
    output, _ = start_sender(outbox).communicate()
    replies = dict(map(json.loads, output.splitlines()))
    if outbox.messages.exists():
        reason = replies.get("trouble", "the sender was ended")
        raise NnloError(f"{job['tracker']}: {reason}; when the tracker answers, repeat: {outbox.command}")
    if "replaced" in replies:
        print(f"left out, since they have changed after the job: {replies['replaced']}")
    print(f"all is sent: {replies.get('location', job['tracker'])}")
