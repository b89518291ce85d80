"""The differentiable all-gathers of a custom loop, along dim 0.

`nnlo.gather` joins the global batch. `Run.gather` joins any tensors, whether or not they belong to a batch.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nnlo.combinations import MEETING_IN_STEP, refuse
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import Use
from nnlo.loop.gather.held_part import HeldPart
from nnlo.loop.group import GATHER, Answer
from nnlo.model.global_batch.backflow import Backflow, join_with_gradients
from nnlo.model.global_batch.step_group import check_untransformed, list_warnings, read_part
from nnlo.tensors.gather.joining import Joined, Joining, join_alone
from nnlo.tensors.gather.messages import Message, pack_parts, read_message, write_part
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.gather.rows import TensorParts, interleave_samples
from nnlo.tensors.rows import count_bytes, view_tensors
from nnlo.tensors.structure import map_leaves
from nnlo.torch_compat import is_in_autograd_function, is_in_backward_pass, is_in_func_transform

_BACKWARD = "differentiates the result of a gather"
_FOR_ITEMS = "nnlo.gather() joins a list of any length and shapes if it is an nnlo.PerSample"
#: A collective needs something to send, also if no worker has a row.
_LEAST_BYTES = 16


class Exchanged(NamedTuple):
    """The raw result of an all-gather, before the workers' slices are concatenated."""

    own: list[Tensor]  # this worker's tensors, as `joining` has packed them
    parts: list[TensorParts]  # for each tensor in `own`, the slices of all workers; empty if the worker is alone
    samples: list[int]  # the size of each worker's batch
    joining: Joining
    peers: Sequence[int] = ()


class BatchGatherer:
    """All-gathers the tensors in any nested structure, differentiably, with as few collectives as for one tensor."""

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._driver = collectives.driver
        self._fetcher = collectives.fetcher
        self._state = collectives.state
        self._held = HeldPart(collectives)
        self._lists = collectives.fetcher.gathered_lists
        self._has_checkpoint_gathered = True  # whether the latest call within a reentrant checkpoint has joined rows

    def gather(self, value: Any) -> Joined | None:
        """Join `value` with the parts of all workers, or return None if the batch is not sharded. See `nnlo.gather`."""
        held = self._held
        is_held = held.may_be_held
        if is_in_autograd_function():
            self._has_checkpoint_gathered = is_held
        elif is_held and is_in_backward_pass() and not self._has_checkpoint_gathered:
            raise OptionsError(
                "nnlo.gather() has taken a reentrant checkpoint for an evaluation, since it runs without gradients: "
                "give checkpoint() use_reentrant=False"
            )
        if not is_held:
            return None
        samples = self._fetcher.count_samples()
        sizes = {batch.size for batch in self._state.iterators.list_held(None)}  # of other loaders too
        part = read_part(value, {samples, *sizes} - {0}, self._lists)
        exchanged = self._exchange(part, held.is_padding(part.tensors, after_step=True))
        joining = exchanged.joining
        joining.check(part)
        for text in list_warnings(joining, exchanged.parts, min({samples, *sizes})):
            self._collectives.progress.warnings.warn(text)
        order = []
        if joining.joins_items and self._is_interleaved:
            places = torch.arange(sum(exchanged.samples), device="cpu")
            order = interleave_samples(places, exchanged.samples, exchanged.samples).tolist()
        return Joined(joining, self._join(exchanged), order)

    def gather_any(self, value: Any) -> Any:
        """Join the tensors in `value`, also outside the batches of prepared loaders. See `Run.gather`."""
        if self._collectives.is_accumulating:
            raise OptionsError("run.gather() cannot join the micro-batches of run.accumulate(): write nnlo.gather()")
        own = [leaf if leaf.dim() else leaf[None] for leaf in _list_tensors(value)]
        is_padding = self._held.is_padding(own)
        exchanged = self._exchange(Part([Piece(tuple(own), [], ListMemory())]), is_padding)
        joined = iter(self._join(exchanged, self._keeps_padding(own) and is_padding))
        return map_leaves(value, _is_leaf, lambda _: next(joined))

    def _keeps_padding(self, own: list[Tensor]) -> bool:
        """Return whether a worker with a padding (dummy) batch needs its dummy rows in the result of the all-gather.

        A loss that compares a worker's own rows with all rows, as in `queries @ gather(keys).T`, expects its own rows
        in the result. An evaluation gets only the real rows.
        """
        iterator = self._fetcher.find_reading()
        if iterator is None or iterator.use is not Use.READING:
            return True
        needs_gradient = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in own)
        return needs_gradient and not (iterator.evaluates or iterator.current.index)  # so a backward pass will follow

    @property
    def _is_interleaved(self) -> bool:
        """Whether the workers take turns with the samples, as those of the script's own `DistributedSampler` do."""
        iterator = self._fetcher.find_reading()
        return iterator is not None and iterator.source.kept_sampler is not None

    # The forward pass.

    def _exchange(self, part: Part, is_padding: bool) -> Exchanged:
        """All-gather the workers' parts. Raise TrainingError if they have different numbers of fields."""
        if self._driver.worker.world_size > 1:
            check_untransformed(part.tensors, is_in_func_transform)  # such a tensor has no storage to serialise
        if any(tensor.requires_grad for tensor in part.tensors):
            self._state.close_scores()
        answers, messages = self._send(part, not is_padding)
        if len(answers) == 1:
            joining, own, _ = join_alone(part)
            return Exchanged(list(own), [], [], joining)
        assert self._driver.group is not None
        peers = [answer.peer for answer in answers]
        worker = peers.index(self._driver.group.transport.id)
        samples = [answer.samples for answer in answers]
        parts = pack_parts(messages, worker, samples, part.memory)
        numbers = list(map(len, parts.tensors))
        if min(numbers) != max(numbers):
            raise TrainingError(
                f"gather: one worker gives {min(numbers)} tensors and another {max(numbers)}: give the same structure "
                f"on all workers, with the samples along the first axis of each tensor; {_FOR_ITEMS}"
            )
        return Exchanged(parts.joining.pack_own(part), parts.by_tensor(), samples, parts.joining, peers)

    def _send(self, part: Part, counts: bool) -> tuple[list[Answer], list[Message]]:
        """All-gather the workers' parts. GPU tensors go by torch.distributed if possible."""
        driver = self._driver
        group = driver.device_group
        answers, messages = self._send_by_host(part, counts, leaves_on_device=group is not None)
        forms = [message.device_forms for message in messages]
        if group is None or not any(forms):
            return answers, messages
        if driver.allreduce and not driver.allreduce.rendezvous.are_buckets_level:  # as a checkpoint is recomputed
            return self._send_by_host(part, counts, leaves_on_device=False)
        # A row of bytes for each worker holds all its tensors, which may have any dtypes and lengths.
        width = max(_LEAST_BYTES, *map(count_bytes, forms))
        table = torch.empty(len(forms), width, dtype=torch.uint8, device=driver.device)
        views = [view_tensors(row, own) for row, own in zip(table, forms, strict=True)]
        on_device = [tensor.detach() for tensor in part.tensors if not tensor.is_cpu]
        for target, tensor in zip(views[driver.worker.rank], on_device, strict=True):
            target.copy_(tensor)
        self._collectives.rendezvous.wait(group.all_gather_in_place(table))
        for message, tensors in zip(messages, views, strict=True):
            message.tensors[:] = [tensors.pop(0) if tensor is None else tensor for tensor in message.tensors]
        return answers, messages

    def _send_by_host(self, part: Part, counts: bool, leaves_on_device: bool) -> tuple[list[Answer], list[Message]]:
        """Return the answers of all workers, and their messages unless this worker is alone."""
        is_alone = self._driver.worker.world_size == 1
        data = None if is_alone else torch.from_numpy(write_part(part, counts, leaves_on_device))
        answers = self._collectives.join(GATHER, data)
        return answers, [read_message(answer.value.numpy()) for answer in answers if len(answers) > 1]

    def _join(self, exchanged: Exchanged, keeps_padding: bool = False) -> list[Tensor]:
        """Concatenate the gathered slices into differentiable tensors. `keeps_padding` keeps dummy rows too."""
        own, parts, samples, joining, peers = exchanged
        if not parts:
            return own
        for part in parts:
            if len(part.row_shapes) > 1:
                first, second = (", ".join(map(str, ["n", *shape])) for shape in part.row_shapes[:2])
                raise DataError(
                    f"gather: the workers' parts have the shapes ({first}) and ({second}), which cannot be joined by "
                    f"rows: {self._name_cure()}"
                )
        state = self._state
        has_samples = parts[0].counts[parts[0].worker]

        def is_counted() -> bool:  # a loss may cover several batches, so its weight decides where it is known
            return has_samples if state.loss_weight is None else state.loss_weight > 0

        backflow = Backflow(partial(self._exchange_gradients, peers), lambda: state.loss_weight is not None, is_counted)
        joined = join_with_gradients(parts, own, backflow)
        # A reentrant checkpoint gathers without gradients now, and with them in the backward pass.
        if is_in_autograd_function() or any(tensor.requires_grad for tensor in joined):
            self._state.has_gathered = self._state.has_gathered_outputs = True
        if keeps_padding:
            joined = [part.insert_padding(rows) for part, rows in zip(parts, joined, strict=True)]
        for number in range(len(parts) - joining.columns) if self._is_interleaved else ():
            joined[number] = interleave_samples(joined[number], parts[number].lengths, samples)
        if tracker := self._state.iterators.padding_tracker:
            tracker.forget(joined)
        return joined

    def _name_cure(self) -> str:
        """Return the advice for the error message about slices whose shapes differ between the workers."""
        splitter = self._fetcher.splitter
        if splitter is None:
            return "pad them to one shape on all workers"
        if not self._fetcher.find_reading():
            return "pad the whole batch before run.split(), instead of each part after it"
        if splitter.collates_whole:
            return "pad in collate_fn, instead of each part in the loop or the model, and keep the samples first"
        for_tokens = "for a mean over tokens, drop the gather, and give run.backward() their number as samples="
        return (
            "if the samples are not on the first axis, as for CTC, transpose before and after the gather; "
            f"if collate_fn pads each part by itself, give nnlo.init() collate_whole=True; or, {for_tokens}"
        )

    # The backward pass.

    def _exchange_gradients(
        self, peers: Sequence[int], rows: Tensor, flags: list[bool], is_derivative: bool
    ) -> tuple[Tensor, list[bool]]:
        """Implement `Backflow.exchange` for a gather among `peers`. A peer that has been lost since then sends zeros.

        A loop weights its losses first, so a derivative takes the same sum.
        """
        worker = self._driver.allreduce
        if worker and worker.rendezvous.transport.size == len(peers):
            exchanged = self._driver.ask(partial(worker.mean.exchange_gradients, rows, flags))
            return exchanged or (rows.clone(), flags)  # the gradients of an aborted step are discarded
        received = torch.zeros_like(rows)
        if worker:
            survivors = worker.rendezvous.transport.peers
            places = list(map(peers.index, survivors))
            received[places], flags = self._exchange_gradients(survivors, rows[places], flags, is_derivative)
            return received, flags
        if not self._collectives.rendezvous.is_lockstep:
            refuse(MEETING_IN_STEP, call=_BACKWARD, mode=self._collectives.options["mode"])
        answers = self._collectives.exchange(_BACKWARD, [rows.cpu(), flags])  # a derivative before a pass's first loss
        matrices, all_flags = zip(*(answer.value for answer in answers), strict=True)
        assert self._driver.group is not None
        own = peers.index(self._driver.group.transport.id)
        for answer, matrix in zip(answers, matrices, strict=True):
            received[peers.index(answer.peer)] = matrix[own]
        return received, list(map(any, zip(*all_flags, strict=True)))


def _is_leaf(part: Any) -> bool:
    return not (part is None or isinstance(part, tuple | list | Mapping) or dataclasses.is_dataclass(part))


def _list_tensors(value: Any) -> list[Tensor]:
    """Return the tensors in a nested structure. Raise OptionsError for a leaf that is neither a tensor nor None."""
    tensors = []

    def collect(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            raise OptionsError(f"run.gather() takes tensors, not a {type(leaf).__name__}: give torch.as_tensor() of it")
        tensors.append(leaf)
        return leaf

    map_leaves(value, _is_leaf, collect)
    return tensors
