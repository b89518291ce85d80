"""Copies a job's files to a cache folder near the ranks, once per host, before anything reads them."""

from __future__ import annotations

import time
import uuid
from dataclasses import replace
from functools import partial
from types import TracebackType

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.cache import CacheSettings, RunFolder
from nnlo.errors import NnloError
from nnlo.logs import LOG
from nnlo.training.job import Job


class CachedFiles:
    """A context in which `copied` returns a job that reads cached copies; the ranks that made them remove them on exit.

    An NnloError that leaves the context names the original files, not the copies.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._folders: list[RunFolder] = []
        self._names: dict[str, str] = {}

    def __enter__(self) -> CachedFiles:
        return self

    def __exit__(self, _: object, error: BaseException | None, trace: TracebackType | None) -> None:
        for folder in self._folders:
            folder.remove()
        if isinstance(error, NnloError):
            error.args = (self._original(str(error)),)

    def _original(self, message: str) -> str:
        for path, name in self._names.items():
            message = message.replace(path, name)
        return message

    async def copied(self, transport: Transport) -> Job:
        """The job, reading from copies if it asks for them. Raises the same error on every rank if copying fails."""
        wanted = self._wanted()
        told: list[tuple[bool, str]] = await all_gather_object(transport, [bool(wanted), uuid.uuid4().hex])
        if not any(wants for wants, _ in told):
            return self._job
        runs = {settings: f"{told[0][1]}-{number}" for number, settings in enumerate(wanted)}
        await run_on_all(transport, partial(self._copy, wanted, runs))
        found: dict[CacheSettings | None, dict[str, str]] = {}
        found.update({settings: settings.paths(names, runs[settings]) for settings, names in wanted.items()})
        self._names = {path: name for paths in found.values() for name, path in paths.items()}
        job = self._job
        train, val = found.get(job.data.cached, {}), found.get(job.val_data.cached, {})
        return replace(
            job,
            train_files=[train.get(name, name) for name in job.train_files],
            val_files=[val.get(name, name) for name in job.val_files],
        )

    def _wanted(self) -> dict[CacheSettings, list[str]]:
        """The files to copy, by cache settings."""
        wanted: dict[CacheSettings, list[str]] = {}
        for data, files in ((self._job.data, self._job.train_files), (self._job.val_data, self._job.val_files)):
            if data.cached is not None and files:
                wanted.setdefault(data.cached, []).extend(files)
        return wanted

    def _copy(self, wanted: dict[CacheSettings, list[str]], runs: dict[CacheSettings, str]) -> None:
        """`runs` names a folder for each way to copy: two of them may share a cache."""
        for settings, names in wanted.items():
            folder = RunFolder.make(settings, runs[settings])
            if folder is None:
                continue
            self._folders.append(folder)
            began, paths = time.perf_counter(), settings.paths(names, runs[settings])
            size = folder.fill(paths, settings.command)
            seconds = time.perf_counter() - began
            what = f"{len(paths)} file{'s' * (len(paths) != 1)}"
            LOG.info("copied %s, %.1f MB, to %s in %.1f s", what, size / 1e6, folder.path, seconds)
