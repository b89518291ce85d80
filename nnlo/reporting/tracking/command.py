"""`nnlo send`: delivers what a job could not send to its tracker."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from nnlo.errors import NnloError, OptionsError
from nnlo.reporting.tracking.client import start_sender
from nnlo.reporting.tracking.outbox import Outbox


def send_rest(words: Sequence[str]) -> None:
    """Deliver the outbox that a command line names. Raises NnloError if anything remains unsent."""
    parser = argparse.ArgumentParser("nnlo send", description="Send a tracker what a job has left unsent.")
    parser.add_argument("folder", type=Path, help="the folder .nnlo-mlflow-... or .nnlo-wandb-... that the job named")
    outbox = Outbox(parser.parse_args(words).folder.absolute())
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
    print(f"all is sent: {replies.get('location', job['tracker'])}")
