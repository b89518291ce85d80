"""A validation that all workers of a collective wait for, and share by `nnlo.validation.rounds`.

After a full report, every worker has the weights that rank 0 validates. So rank 0 invites each helper with only what
may differ: the buffers, such as BatchNorm's statistics, the extra state, what callbacks have just set, and any moving
average, which rank 0 alone keeps. The rounds follow, and a STOP. A helper then undoes all that the pass has changed,
and waits for rank 0's decision as before.

If a helper dies, rank 0 scores its batches. If rank 0 dies, the job ends.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from nnlo.adapter import adapter_of
from nnlo.comm import tags
from nnlo.comm.base import Transport, Waitable
from nnlo.errors import PeerLost
from nnlo.model.inspect.saved_tensors import LARGE
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.step.modes import eval_mode
from nnlo.roles.attributes import AttributeFollower
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.watchdog import MIN_SECONDS, VALIDATION, watched
from nnlo.runtime.worker_info import ModelContext, WorkerInfo
from nnlo.storage.blob_channel import BlobChannel
from nnlo.tensors.flat import FlatModel
from nnlo.tensors.module_state import encode_extra, keep_state, read_extra, write_encoded_extra
from nnlo.tensors.named import named_buffers
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.model import ValidationModel
from nnlo.validation.rounds import SENT_RUN, SharedEvaluation, dismiss_helpers, serve_requests
from nnlo.validation.scorer import BatchFallback, Scorer
from nnlo.validation.sharing import LOST_WORKER, describe_few_batches
from nnlo.validation.validator import Validator, copy_objective

#: A moving average travels in parts of so many elements, so that no helper needs room for all of it.
_PART_ELEMENTS = 1 << 20


def open_channels(
    transport: Transport, helpers: Sequence[int], batches: int, detector: FailureDetector
) -> list[BlobChannel]:
    """Rank 0's channels to the helpers. A helper is silent for a whole run, so it gets the time of its batches."""
    options = detector.options
    if options.stall_timeout:
        options = replace(options, stall_timeout=max(options.stall_timeout, MIN_SECONDS))
    longest_run = math.ceil(batches / (1 + len(helpers))) or SENT_RUN
    timeout = replace(detector, options=options, sync_every=longest_run)
    return [BlobChannel(transport, peer, timeout, tags.EVALUATION) for peer in helpers]


@dataclass(eq=False)
class ValidationLead:
    """Rank 0's end, with a channel to each helper.

    Attributes:
        batches: The number of validation batches; 0 for a stream.
        ranks: On how many ranks the last pass ran.
        reason: Why it did not run on more.
        has_given_up: Whether an obstacle has turned up, which would waste the helpers' work in each validation.
    """

    channels: list[BlobChannel]
    validator: Validator
    model: ValidationModel
    batches: int

    def __post_init__(self) -> None:
        self.ranks = 1
        self.reason = describe_few_batches(self.batches)
        self.has_given_up = False

    async def validate(self, attributes: Mapping[str, str]) -> dict[str, float]:
        """Go through the validation data with the helpers, which must be waiting; returns the means by name.

        `attributes` are the changes of callbacks that the helpers may lack.
        """
        data = self.validator.val_data
        assert data is not None
        invited = self.channels[: data.plan.batches - 1] if data.plan.batches else list(self.channels)
        await self._invite(invited, attributes)
        helpers = invited
        while True:
            with self.validator.open_pass() as (scorer, epoch):
                shared = SharedEvaluation(scorer, data, helpers, epoch)
                try:
                    means = await shared.run()
                    break
                except Exception as error:
                    data.recover(error)
            helpers = shared.helpers
        await dismiss_helpers(shared.helpers)
        for channel in invited:
            if channel not in shared.helpers:
                self.channels.remove(channel)
                self.reason = LOST_WORKER
        self.ranks = shared.ranks
        if shared.obstacle:
            self.reason = shared.obstacle
            self.has_given_up = True
        return means

    async def _invite(self, channels: Sequence[BlobChannel], attributes: Mapping[str, str]) -> None:
        average = self.model.average
        place = list(self.validator.locate())
        invitation: dict[str, Any] = {"place": place, "attributes": attributes, "has_average": average is not None}
        if extra := read_extra(self.model.module):
            invitation["extra"] = encode_extra(extra)
        messages: list[dict[str, Any]] = [invitation | self.model.read_buffers()]
        if average is not None:
            messages += [{"part": part} for part in torch.split(average, _PART_ELEMENTS)]
        for message in messages:
            for channel in channels:
                with suppress(PeerLost):  # which the pass finds again
                    await channel.send_tree(message)


@dataclass(eq=False)
class ValidationHelper:
    """A worker's side of a validation that rank 0 shares with the workers.

    Args:
        transport: The group of rank 0 and the workers.
        spare: Memory of the weights' size that holds nothing between two rounds; None if there is none.
        attributes: Repeats what callbacks have set.
    """

    transport: Transport  # the group of rank 0 and the workers
    job: JobPlan
    context: RankContext
    flat: FlatModel
    spare: Tensor | None  # memory of the weights' size that holds nothing between two rounds; None if there is none
    attributes: AttributeFollower  # repeats what callbacks have set

    def __post_init__(self) -> None:
        assert self.context.val_data is not None
        self._channel = BlobChannel(self.transport, self.transport.peers[tags.MASTER], tag=tags.EVALUATION)
        self._data = BatchFallback(self.context.val_data, self.context.layout.input_dtype, is_shared=True)

    async def wait(self, transport: Transport, sources: Sequence[Waitable]) -> list[Waitable]:
        """Wait until one of `sources` is ready, and take part in any validation meanwhile. Raises PeerLost."""
        while True:
            invitation = self._channel.listen()
            if ready := [one for one in await transport.wait([*sources, invitation]) if one is not invitation]:
                return ready
            await self._validate(await self._channel.receive_tree("rank 0"))

    async def _validate(self, invitation: dict[str, Any]) -> None:
        flat = self.flat
        module = flat.module
        self.attributes.adopt_early(invitation["attributes"])
        objective = (self.job.loss, self.job.metrics)
        loss, metrics = copy_objective(module, *objective) or objective
        seed = derive_seed(self.job.seed, SeedPurpose.VALIDATION)
        counters = invitation["counters"].to(flat.vector.device)
        extra = invitation.get("extra")
        with self._keep_model(torch.empty_like(counters)), keep_state(module, ()) if extra else nullcontext():
            if extra:
                write_encoded_extra(module, extra)
            if invitation["has_average"]:
                for part in torch.split(flat.vector, _PART_ELEMENTS):
                    part.copy_((await self._channel.receive_tree("rank 0"))["part"])
            flat.load(flat.vector, invitation["buffers"], counters)
            adapter_of(module).enforce_constraints()
            with isolated_rng(seed), ModelContext(WorkerInfo, *invitation["place"]), ExitStack() as mode:
                with watched(VALIDATION):  # a model's own `train` may hang, as in a collective call
                    mode.enter_context(eval_mode(module))
                await serve_requests(self._channel, Scorer(module, loss, metrics, seed), self._data)

    @contextmanager
    def _keep_model(self, counters: Tensor) -> Iterator[None]:
        """Undo what the body does to the model: even `eval()` may change weights, and workers must stay equal."""
        flat = self.flat
        flat.gather(counters)
        buffers = flat.buffers.clone()
        weights = flat.vector.clone() if self.spare is None else self.spare.copy_(flat.vector)
        memory = [(parameter, parameter.data) for parameter in flat.module.parameters()]
        exchanged = {slot.name for slot in (*flat.layout.buffers, *flat.layout.counters)}
        unsent = [one for name, one in named_buffers(flat.module).items() if name not in exchanged]
        others = [one for one in unsent if one.numel() < LARGE]
        variables = get_step_state(flat.module).save_for_validation(with_models=True)
        with variables.add_attributes(flat.module, others, is_deep=True):
            yield
        for parameter, data in memory:
            parameter.data = data
        flat.load(weights, buffers, counters)
