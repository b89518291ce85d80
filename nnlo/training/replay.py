"""Records the order in which the master took its workers' messages, so that an asynchronous run can be repeated.

Everything else follows from that order: versions read, batches assigned, rates and validations. The file begins with a
line of JSON about the job; then come two bytes for each message, the rank that sent it. Three other codes mark the
start of a checkpoint, a lost worker (its rank follows) and the end (the SHA-256 of the final weights follows).

The optional key `whole_pipeline` of the JSON line marks a run with --pipeline whose workers keep their last update at
a stop, and in which a single worker's buffers see every batch.
Without that key, a replay drops buffers and updates as the recorded run did.

The optional key `follows_batches` marks a run in which the running statistics follow every batch.
Without that key, a replay averages them like other buffers.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

from nnlo.errors import DataError
from nnlo.io_errors import read_file
from nnlo.logs import LOG
from nnlo.migrations.chosen_steps import upgrade_record
from nnlo.options import Options, option, to_plain_value
from nnlo.storage.io.atomic import catch_write_errors
from nnlo.text.redaction import redact

_FORMAT_KEY = "nnlo record"
#: The format that is written. Format 1, which is read too, does not name the order of the samples.
FORMAT = 2
WHOLE_PIPELINE = "whole_pipeline"
FOLLOWS_BATCHES = "follows_batches"
CHECKPOINT_CODE = 0
LOST_WORKER_CODE = 65535
_END_CODE = 65534
#: The length of that SHA-256 digest, in codes of two bytes.
_DIGEST_CODES = 16
#: The number of codes written at a time; a job that is killed loses those not yet written.
_CODES_PER_WRITE = 256


@dataclass(frozen=True, kw_only=True)
class ReplayArguments(Options):
    """Record and replay"""

    record: Path | None = option(
        None, help="record the order in which messages from workers reach the master, for --replay", metavar="FILE"
    )
    replay: Path | None = option(
        None, help="repeat the recorded run bit for bit; all other options must be the same", metavar="FILE"
    )


class RecordedRunWriter:
    """Writes the file of a recorded run; `about` describes the job. Its methods raise DataError if they cannot."""

    def __init__(self, path: Path, about: Mapping[str, Any]) -> None:
        self._path = path
        self._codes = array("H")
        with catch_write_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.is_file():  # a job that resumes leaves several records
                names = (path.with_name(f"{path.name}.{number}") for number in count(1))
                free = next(name for name in names if not name.exists())
                LOG.info("%s: the earlier recorded run is now %s", path, path.rename(free))
            self._file: BinaryIO = path.open("wb")
            self._file.write(json.dumps({_FORMAT_KEY: FORMAT, **about}).encode() + b"\n")
            self._file.flush()

    def close(self) -> None:
        self._flush()
        self._file.close()

    def add(self, *codes: int) -> None:
        self._codes.extend(codes)
        if len(self._codes) >= _CODES_PER_WRITE:
            self._flush()

    def end(self, digest: bytes) -> None:
        """End the file of a completed run with the digest of its final weights."""
        self.add(_END_CODE)
        self._flush()
        with catch_write_errors(self._path):
            self._file.write(digest)

    def _flush(self) -> None:
        with catch_write_errors(self._path):
            self._file.write(self._codes.tobytes())
            self._file.flush()
        self._codes = array("H")


def flatten_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """A job's settings as plain values; those of the optimizer and the schedule by their own names, such as `lr`."""
    flat: dict[str, Any] = {}
    for name, value in settings.items():
        inner = value if isinstance(value, Mapping) and "name" in value else {"name": value}
        flat |= {name if key == "name" else key: to_plain_value(item) for key, item in inner.items()}
    return dict(redact(flat))


@dataclass(frozen=True)
class RecordedRun:
    """A recorded run: its job, its codes, and the digest of the final weights if it completed."""

    job_info: dict[str, Any]
    codes: array[int]
    digest: bytes | None


def read_recorded_run(path: Path) -> RecordedRun:
    """Read the file of a recorded run. Raises DataError if it cannot be read or is something else."""
    try:
        header, _, body = read_file(path).partition(b"\n")
        about = json.loads(header)
        if about.pop(_FORMAT_KEY) not in (1, FORMAT):
            raise ValueError
    except OSError as error:
        raise DataError(f"--replay {path}: cannot read ({error.strerror}): name what --record has written") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise DataError(f"--replay {path}: not a recorded run: name what --record has written") from None
    about = upgrade_record(about)
    codes = array("H", body[: len(body) // 2 * 2])
    if len(codes) > _DIGEST_CODES and codes[-_DIGEST_CODES - 1] == _END_CODE:
        return RecordedRun(about, codes[: -_DIGEST_CODES - 1], body[-2 * _DIGEST_CODES :])
    return RecordedRun(about, codes, None)
