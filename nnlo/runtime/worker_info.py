"""`get_worker_info`: tells a user's dataset, step or loss for which worker and batch it runs."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple, Self

from nnlo.torch_compat import is_in_backward_pass


class WorkerInfo(NamedTuple):
    """A worker, and the place of its batch in the training.

    Attributes:
        id: The number of the worker, from 0. It is not the MPI rank, since rank 0 is usually no worker.
        num_workers: The number of workers that the run was started with.
        epoch: The epoch of the batch, from 0.
        step: The number of batches that each worker has before this one, from 0 and through all epochs. Synchronous
            workers have the same in each step; asynchronous ones have an estimate, which stays within the steps of the
            epoch.
    """

    id: int = 0
    num_workers: int = 1
    epoch: int = 0
    step: int = 0


_SOURCE: ContextVar[Callable[[], WorkerInfo | None] | None] = ContextVar("nnlo worker", default=None)
#: The open `ModelContext`s of all threads, newest last.
_ENTERED: list[ModelContext] = []


def get_worker_info() -> WorkerInfo | None:
    """The worker for which a dataset, a step or a loss is being run, and how far it has come.

    Validation has the epoch that was trained last, and the step that training has reached. It counts as worker 0 of 1.
    So do the trials before training, at epoch 0 and step 0.

    Returns:
        `id`, `num_workers`, `epoch` and `step`; None in a callback and outside a run.

    Example:
        >>> def step(model, batch):
        ...     warm_up = min(1.0, nnlo.get_worker_info().step / 1000)
        ...     error, divergence = model(batch)
        ...     return error + warm_up * divergence
    """
    source = _SOURCE.get()
    if source is None and _ENTERED and is_in_backward_pass():
        source = _ENTERED[-1]._answer
    return None if source is None else source()


class WorkerContext:
    """A context in which `get_worker_info()` on this thread returns `source(*arguments)`.

    It is entered for every batch and few programs ask, so `source` is called only if one does.
    """

    def __init__(self, source: Callable[..., WorkerInfo | None], *arguments: int) -> None:
        self._source = source
        self._arguments = arguments
        self.was_asked = False  # whether `get_worker_info()` has been called in this context

    def _answer(self) -> WorkerInfo | None:
        self.was_asked = True
        return self._source(*self._arguments)

    def __enter__(self) -> Self:
        self._token = _SOURCE.set(self._answer)
        return self

    def __exit__(self, *_: object) -> None:
        _SOURCE.reset(self._token)


class ModelContext(WorkerContext):
    """A `WorkerContext` for code that runs the model, which also holds within its backward passes.

    On a GPU, autograd repeats a checkpointed `forward` in a thread of its own, which has no ContextVars. The contexts
    of datasets must not answer there, since other threads read later batches at the same time.
    """

    def __enter__(self) -> Self:
        _ENTERED.append(self)
        return super().__enter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        _ENTERED.remove(self)
