"""Collective error handling: either all ranks continue, or all of them raise the same error."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, TypeVar

from nnlo import errors
from nnlo.comm.base import Main, Transport, World
from nnlo.errors import NnloError
from nnlo.runtime.forks import EndForks
from nnlo.runtime.out_of_memory import OutOfDeviceMemory
from nnlo.runtime.watchdog import SET_UP, watched

T = TypeVar("T")

MAX_MESSAGE_LENGTH = 4000
#: The classes of errors that all ranks can raise together, subclasses first.
_ERROR_CLASSES = (
    OutOfDeviceMemory,
    errors.MpiFault,
    errors.OptionsError,
    errors.StorageError,
    errors.FileSystemError,
    errors.LoaderKilled,
    errors.DataError,
    errors.ProtocolError,
    errors.Stalled,
    errors.RanksLost,
    errors.TrainingError,
    errors.PreemptedWithoutCheckpoint,
    errors.Preempted,
    errors.Finished,
    errors.NnloError,
)


async def all_gather_object(transport: Transport, value: Any) -> list[Any]:
    """Every rank's `value` (plain JSON), in the order of the group."""
    gather = transport.all_gather_bytes_strict if transport.is_starting else transport.all_gather_bytes
    values = await gather(json.dumps(value).encode())
    distinct = list(set(values))  # most values are equal, and one call parses the others faster than many
    parsed = dict(zip(distinct, json.loads(b"[" + b",".join(distinct) + b"]"), strict=True))
    return [parsed[data] for data in values]


async def raise_on_all(transport: Transport, error: Exception | None) -> None:
    """Return on every rank if none has an error; otherwise, raise the same error on all of them.

    It has the type of the first error in rank order, and joins the different messages of that type. Errors that are not
    of this library take precedence: the first rank that has one raises it, which ends the job.
    """
    own_name = next((kind.__name__ for kind in _ERROR_CLASSES if isinstance(error, kind)), None)
    values = await all_gather_object(transport, None if error is None else [own_name, str(error)])
    failures = [failure for failure in values if failure is not None]
    if not failures:
        return
    if foreign := [rank for rank, failure in enumerate(values) if failure and failure[0] is None]:
        if error is not None and transport.rank == foreign[0]:
            raise error
        await transport.all_gather_bytes(b"")  # never returns: the error of that rank ends this one too
    name, _ = failures[0]
    messages = list(dict.fromkeys(message for other, message in failures if other == name))
    kind = next(kind for kind in _ERROR_CLASSES if kind.__name__ == name)
    agreed = kind("; ".join(messages)[:MAX_MESSAGE_LENGTH])
    agreed.agreed = True
    raise agreed from error


async def run_on_all(transport: Transport, work: Callable[[], T]) -> T:
    """Run `work` on every rank and return this rank's result; if it fails on one, all raise, as in `raise_on_all`."""
    with watched(SET_UP):
        results, fault = try_call(work)
    await raise_on_all(transport, fault)
    return results[0]


async def run_on_rank_zero(transport: Transport, work: Callable[[], Any]) -> Any:
    """Do `work` on rank 0 and return its result there, None elsewhere. All ranks raise what it raises."""
    return await run_on_all(transport, work if transport.rank == 0 else lambda: None)


async def run_and_gather(transport: Transport, work: Callable[[], Any]) -> list[Any]:
    """Like `run_on_all`, but returns the results (plain JSON) of all ranks, in the order of the group."""
    return await all_gather_object(transport, await run_on_all(transport, work))


async def run_and_broadcast(transport: Transport, work: Callable[[], Any]) -> Any:
    """Like `run_on_rank_zero`, but every rank gets the result (plain JSON)."""
    return (await all_gather_object(transport, await run_on_rank_zero(transport, work)))[0]


def run_everywhere(world: World, main: Main[T]) -> T:
    """Like `world.run`, but each process gets the result of its own rank; of several ranks, the last to end."""
    results: list[T] = []

    async def keep_result(transport: Transport) -> None:
        results[:] = [await main(transport)]

    world.run(keep_result)
    return results[0]


def run_on_all_sync(work: Callable[[], T], undo: Callable[[T], None] = lambda _: None) -> T:
    """Like `run_on_all`, but a plain function, to be called outside of roles on all ranks that the launcher started.

    If `work` fails on another rank, `undo` is called with this rank's result.
    """
    with watched(SET_UP):
        results, fault = try_call(work)
    try:
        _on_all_ranks(lambda transport: raise_on_all(transport, fault), fault)
    except NnloError:
        for result in results:
            undo(result)
        raise
    return results[0]


def broadcast_result(work: Callable[[], T], root: int = 0) -> T:
    """Run `work` on rank `root`, and return its result (plain JSON) on all ranks that the launcher started.

    If it fails, all raise, as in `raise_on_all`.
    """

    async def share(transport: Transport) -> T:
        results, fault = try_call(work) if transport.rank == root else ([None], None)
        await raise_on_all(transport, fault)
        shared: list[T] = await all_gather_object(transport, results[0])
        return shared[root]

    return _on_all_ranks(share)


def all_gather_sync(value: T) -> list[T]:
    """Like `all_gather_object`, but a plain function, for all ranks that the launcher started."""
    return _on_all_ranks(lambda transport: all_gather_object(transport, value))


def _on_all_ranks(main: Main[T], fault: Exception | None = None) -> T:
    """Run `main` over MPI. If MPI cannot be loaded, raises `fault` or, without one, the reason."""
    try:
        from nnlo.comm.mpi.lifecycle import MPI
        from nnlo.comm.mpi.world import MpiWorld
    except NnloError as error:
        raise fault or error from None
    return run_everywhere(MpiWorld(MPI.COMM_WORLD, transport="mpi"), main)


def try_call(work: Callable[[], T]) -> tuple[list[T], Exception | None]:
    """Run `work`; returns a list with its result and None or, if it fails, an empty list and the exception."""
    try:
        with EndForks():
            return [work()], None
    except Exception as error:
        return [], error
