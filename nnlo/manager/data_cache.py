"""Copies a job's files to a cache folder near the ranks, once per host, before anything reads them."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.cache import CacheSettings, RunFolder
from nnlo.errors import NnloError
from nnlo.logs import LOG
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan


async def copy_to_cache(transport: Transport, job: JobPlan, cleanup: ExitStack) -> JobPlan:
    """Copy the files if the job asks for that; returns the job that reads them. Errors are raised on all ranks.

    Closing `cleanup` removes the copies that this rank has made. An NnloError that leaves it names the original files.
    """
    to_copy: dict[CacheSettings, list[str]] = {}
    for data, files in ((job.data, job.train_files), (job.val_data, job.val_files)):
        if data.cached is not None and files:
            to_copy.setdefault(data.cached, []).extend(files)
    gathered: list[tuple[bool, str]] = await all_gather_object(transport, [bool(to_copy), uuid.uuid4().hex])
    if not any(has_files for has_files, _ in gathered):
        return job
    copies: dict[CacheSettings | None, dict[str, str]] = {}

    def copy_files() -> None:
        for number, (settings, names) in enumerate(to_copy.items()):
            run = f"{gathered[0][1]}-{number}"  # two settings may share a cache
            paths = copies[settings] = settings.paths(names, run)
            if folder := RunFolder.make(settings, run):
                cleanup.callback(folder.remove)
                start = time.perf_counter()
                size = folder.fill(paths, settings.command)
                seconds = time.perf_counter() - start
                count = pluralize(len(paths), "file")
                LOG.info("copied %s, %.1f MB, to %s in %.1f s", count, size / 1e6, folder.path, seconds)

    await run_on_all(transport, copy_files)
    cleanup.enter_context(_name_originals({path: name for paths in copies.values() for name, path in paths.items()}))
    train = copies.get(job.data.cached, {})
    val = copies.get(job.val_data.cached, {})
    return job.add(
        train_files=[train.get(name, name) for name in job.train_files],
        val_files=[val.get(name, name) for name in job.val_files],
    )


@contextmanager
def _name_originals(originals: Mapping[str, str]) -> Iterator[None]:
    try:
        yield
    except NnloError as error:
        message = str(error)
        for path, name in originals.items():
            message = message.replace(path, name)
        error.args = (message,)
        raise
