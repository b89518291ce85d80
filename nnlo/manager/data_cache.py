"""Copies a job's files to a cache folder near the ranks, once per host, before anything reads them."""

from __future__ import annotations

import time
import uuid
from functools import partial
from types import TracebackType

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.cache import CacheSettings, RunFolder
from nnlo.errors import NnloError
from nnlo.logs import LOG
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan


class CachedFiles:
    """A context in which a job reads cached copies of its files; the ranks that made them remove them on exit.

    An NnloError that leaves the context names the original files, not the copies.
    """

    def __init__(self, job: JobPlan) -> None:
        self._job = job
        self._folders: list[RunFolder] = []
        self._original_names: dict[str, str] = {}

    def __enter__(self) -> CachedFiles:
        return self

    def __exit__(self, _: object, error: BaseException | None, trace: TracebackType | None) -> None:
        for folder in self._folders:
            folder.remove()
        if isinstance(error, NnloError):
            message = str(error)
            for path, name in self._original_names.items():
                message = message.replace(path, name)
            error.args = (message,)

    async def copy_files(self, transport: Transport) -> JobPlan:
        """Copy the files if the job asks for that; returns the job that reads them. Errors are raised on all ranks."""
        job = self._job
        to_copy: dict[CacheSettings, list[str]] = {}
        for data, files in ((job.data, job.train_files), (job.val_data, job.val_files)):
            if data.cached is not None and files:
                to_copy.setdefault(data.cached, []).extend(files)
        gathered: list[tuple[bool, str]] = await all_gather_object(transport, [bool(to_copy), uuid.uuid4().hex])
        if not any(has_files for has_files, _ in gathered):
            return job
        runs = {settings: f"{gathered[0][1]}-{number}" for number, settings in enumerate(to_copy)}
        await run_on_all(transport, partial(self._copy, to_copy, runs))
        copies: dict[CacheSettings | None, dict[str, str]] = {}
        copies.update({settings: settings.paths(names, runs[settings]) for settings, names in to_copy.items()})
        self._original_names = {path: name for paths in copies.values() for name, path in paths.items()}
        train = copies.get(job.data.cached, {})
        val = copies.get(job.val_data.cached, {})
        return job.add(
            train_files=[train.get(name, name) for name in job.train_files],
            val_files=[val.get(name, name) for name in job.val_files],
        )

    def _copy(self, to_copy: dict[CacheSettings, list[str]], runs: dict[CacheSettings, str]) -> None:
        """Copy the files. `runs` has a folder's name for each of the settings, since two may share a cache."""
        for settings, names in to_copy.items():
            folder = RunFolder.make(settings, runs[settings])
            if folder is None:
                continue
            self._folders.append(folder)
            start = time.perf_counter()
            paths = settings.paths(names, runs[settings])
            size = folder.fill(paths, settings.command)
            seconds = time.perf_counter() - start
            LOG.info(
                "copied %s, %.1f MB, to %s in %.1f s", pluralize(len(paths), "file"), size / 1e6, folder.path, seconds
            )
