"""`Run.gather` and `nnlo.gather` in an own loop: the rows of the global batch, from the workers' parts."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.compatibility import MEETING_IN_STEP, refuse
from nnlo.errors import OptionsError, TrainingError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import LoaderIterator, Use
from nnlo.loop.gather.device_rows import RowTable, describe
from nnlo.loop.gather.rows import Backflow, GatheredRows, TensorParts, interleave_samples
from nnlo.loop.group import Answer
from nnlo.loop.handover import Stage
from nnlo.model.global_batch.step_group import list_rows_to_gather
from nnlo.tensors.rows import replace_rows
from nnlo.tensors.structure import map_leaves

#: Two workers' losses that are this close come from the same rows.
_LOSS_TOLERANCE = 1e-5


class BatchGatherer:
    """Gathers tensors in any structure, by the same few collectives as a single tensor."""

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._driver = collectives.driver
        self._fetcher = collectives.fetcher
        self._state = collectives.state
        self._have_losses_differed: bool | None = None  # between the workers; None until a step has shown it

    def gather_part(self, value: Any) -> Any:
        """See `nnlo.gather`. Unlike `gather`, this involves no other worker unless the script has a part of a batch."""
        return replace_rows(value, self.gather(list_rows_to_gather(value))) if self._has_part() else value

    def _has_part(self) -> bool:
        driver = self._driver
        if driver.worker.world_size == 1 or driver.is_running or not driver.is_open:
            return False
        if _is_evaluation(self._fetcher.find_reading()) or self._collectives.has_split_evaluation:
            return True
        if driver.handover.stage is Stage.DONE or not self._collectives.rendezvous.is_lockstep:
            return False
        iterators = self._state.iterators
        has_batch = bool(self._fetcher.find_reading() or self._fetcher.find_training() or iterators.drawn.fetched)
        if torch.is_grad_enabled():
            return has_batch or bool(iterators.repeated) or not (self._fetcher.first or self._fetcher.splitter)
        # A loop may validate on an unprepared loader between two of its training batches.
        objects = self._state.objects
        return has_batch and any(module.training for module in objects.list_trained() or objects.modules)

    def gather(self, value: Any) -> Any:
        """See `Run.gather`."""
        own = _list_tensors(value)
        answers = self._exchange(own)
        if len(answers) == 1:
            return _replace_tensors(value, own)
        parts = self._sort_by_tensor(answers)
        iterator = self._fetcher.find_reading()
        if not isinstance(value, Tensor) and self._may_have_whole_batch(iterator) and _are_copies(parts):
            return _replace_tensors(value, own)
        keeps_padding = self._keeps_padding(own, iterator) and not all(part.counts[part.worker] for part in parts)
        joined = [part.join(keeps_padding).to(tensor.device) for part, tensor in zip(parts, own, strict=True)]
        self._attach_gradients(joined, own, parts)
        if iterator and iterator.source.kept_sampler is not None:
            samples = [answer.samples for answer in answers]
            joined = [interleave_samples(rows, part.lengths, samples) for rows, part in zip(joined, parts, strict=True)]
        return _replace_tensors(value, joined)

    # The way of the rows.

    def _exchange(self, own: list[Tensor]) -> list[Answer]:
        """Gather each worker's tensors. Tensors on a GPU travel by torch.distributed, if the workers have a group."""
        driver = self._driver
        group = driver.device_group
        on_device = [tensor.detach() for tensor in own if group and not tensor.is_cpu]
        entries = [describe(tensor) if group and not tensor.is_cpu else tensor.detach() for tensor in own]
        answers = self._collectives.join("calls run.gather()", entries)
        descriptions = [[entry for entry in answer.value if not isinstance(entry, Tensor)] for answer in answers]
        if group is None or len(answers) == 1 or not any(descriptions):
            return answers
        rows = RowTable(descriptions, driver.device)
        for target, tensor in zip(rows.tensors[driver.worker.rank], on_device, strict=True):
            target.copy_(tensor)
        self._collectives.rendezvous.wait(group.all_gather_in_place(rows.table))
        for answer, tensors in zip(answers, rows.tensors, strict=True):
            answer.value[:] = [entry if isinstance(entry, Tensor) else tensors.pop(0) for entry in answer.value]
        return answers

    def _sort_by_tensor(self, answers: list[Answer]) -> list[TensorParts]:
        assert self._driver.group is not None
        numbers = [len(answer.value) for answer in answers]
        if min(numbers) != max(numbers):
            raise TrainingError(
                f"gather: one worker gives {min(numbers)} tensors and another {max(numbers)}: give the same structure "
                "on all workers, with the samples along the first axis of each tensor"
            )
        worker = [answer.peer for answer in answers].index(self._driver.group.transport.id)
        counts = [answer.samples > 0 for answer in answers]
        return [
            TensorParts(list(rows), counts, worker) for rows in zip(*(answer.value for answer in answers), strict=True)
        ]

    def _may_have_whole_batch(self, iterator: LoaderIterator | None) -> bool:
        """Whether the script may be at a batch of an unprepared loader."""
        if _is_evaluation(iterator):
            return False
        return not (torch.is_grad_enabled() and (iterator or self._state.iterators.drawn.waiting))

    def _keeps_padding(self, own: list[Tensor], iterator: LoaderIterator | None) -> bool:
        """Whether a worker with a padding batch needs its own rows in the result, beside those of the global batch.

        A loss of a worker's own rows against all, as in `queries @ gather(keys).T`, looks for them there. The workers'
        losses then differ, whereas a loss of the gathered rows alone is the same on all. Until a step has shown which
        it is, outputs that come together with their labels stand for the latter.
        """
        if iterator is not None and iterator.use is Use.READING:
            needs_gradient = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in own)
            if iterator.evaluates or iterator.current.index or not needs_gradient:  # so no backward pass will follow
                return False
        self._compare_losses()
        if self._have_losses_differed is None:
            return len({tensor.requires_grad for tensor in own}) == 1
        return self._have_losses_differed

    def _compare_losses(self) -> None:
        worker = self._driver.allreduce
        if worker is None or self._have_losses_differed:
            return
        losses = [stats.sums[0] / stats.sums[1] for stats in worker.progress.stats if stats.sums[1]]
        if len(losses) > 1 and all(map(math.isfinite, losses)):
            self._have_losses_differed = not math.isclose(min(losses), max(losses), rel_tol=_LOSS_TOLERANCE)

    # The way of the gradients.

    def _attach_gradients(self, joined: list[Tensor], own: list[Tensor], parts: list[TensorParts]) -> None:
        """Replace the tensors of `joined` whose own parts need a gradient."""
        numbers = [number for number, tensor in enumerate(own) if tensor.requires_grad]
        if not (numbers and torch.is_grad_enabled()):
            return
        self._state.has_gathered = True
        _, counts, worker = parts[0]
        lengths = [parts[number].lengths for number in numbers]
        flow = Backflow(lengths, worker, counts[worker], self._find_used, self._add_up)
        attached = GatheredRows.apply(  # type: ignore[no-untyped-call]
            flow, [joined[number] for number in numbers], *(own[number] for number in numbers)
        )
        for number, tensor in zip(numbers, attached, strict=True):
            joined[number] = tensor

    def _find_used(self, are_used: list[bool]) -> list[bool]:
        worker = self._driver.allreduce
        if worker is None:
            mode = self._collectives.options["mode"]
            refuse(MEETING_IN_STEP, call="differentiates the result of run.gather()", mode=mode)
        used: list[bool] = self._driver.ask(partial(worker.mean.begin_sum, are_used))
        return used

    def _add_up(self, vector: Tensor) -> None:
        worker = self._driver.allreduce
        assert worker is not None
        self._driver.ask(partial(worker.rendezvous.attempt, partial(worker.mean.add_up, vector)))


def _is_evaluation(iterator: LoaderIterator | None) -> bool:
    return iterator is not None and iterator.evaluates and not iterator.is_trained


def _is_leaf(part: Any) -> bool:
    return not (part is None or isinstance(part, tuple | list | Mapping) or dataclasses.is_dataclass(part))


def _list_tensors(value: Any) -> list[Tensor]:
    """The tensors of a structure, with scalars as one row. Raises OptionsError for other leaves than these and None."""
    tensors = []

    def collect(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            raise OptionsError(f"run.gather() takes tensors, not a {type(leaf).__name__}: give torch.as_tensor() of it")
        tensors.append(leaf if leaf.dim() else leaf[None])
        return leaf

    map_leaves(value, _is_leaf, collect)
    return tensors


def _replace_tensors(value: Any, tensors: list[Tensor]) -> Any:
    remaining = iter(tensors)
    return map_leaves(value, _is_leaf, lambda _: next(remaining))


def _are_copies(parts: list[TensorParts]) -> bool:
    """Whether all workers have given the same outputs and labels. Whole numbers alone may be equal by chance."""
    if len(parts) < 2 or not all(_are_equal(part.rows) for part in parts):
        return False
    return any(part.rows[0].is_floating_point() and bool(part.rows[0].frac().ne(0).any()) for part in parts)


def _are_equal(tensors: list[Tensor]) -> bool:
    first = tensors[0]
    return all(other.device == first.device and torch.equal(other, first) for other in tensors[1:])
