"""Chooses how a collective's updates and statistics travel. `roles/compute/reducers.py` lists the ways."""

from __future__ import annotations

from typing import Any

from nnlo.algos.base import Algorithm
from nnlo.algos.voting import Voting
from nnlo.comm.base import CollectiveTransport
from nnlo.comm.sum_sizes import choose_bucket_bytes
from nnlo.compress import Codec, Compressor, Reduction
from nnlo.compress.base import Identity
from nnlo.model.backward.gradient_tracker import split_into_runs
from nnlo.roles.compute.batch_group import BatchGroup
from nnlo.roles.compute.buckets import BucketSource, find_bucket_obstacle
from nnlo.roles.compute.device_link import CpuLink, DeviceLink, DirectLink
from nnlo.roles.compute.device_reducers import (
    BucketedDeviceMean,
    CompressedDeviceMean,
    DeviceMean,
)
from nnlo.roles.compute.pausing_engine import PausingEngine
from nnlo.roles.compute.reducers import (
    AllReduceMean,
    BucketedAllReduce,
    CompressedAllReduce,
    FusedStatsMean,
    LoneMean,
    Reducer,
    SharedMemoryMean,
)
from nnlo.roles.compute.stats import (
    LoneStats,
    StatsAllGather,
    StatsInLastCall,
    StatsWithBuffers,
)
from nnlo.roles.compute.step_calls import StepCalls
from nnlo.roles.context import RankContext
from nnlo.roles.peers.encoded.cast_buckets import BucketedCast, EarlyMeans
from nnlo.roles.peers.encoded.reducer import EncodedReducer
from nnlo.roles.peers.encoded.schemes import GatheredMerge, SlicedMerge, choose_mean, slice_if_cheaper
from nnlo.roles.peers.state import LocalModel
from nnlo.roles.plan import StepKind
from nnlo.training.plan.job_plan import JobPlan

#: The default size of a bucket on a device, where a bucket has a larger fixed cost. torch's DDP has the same.
DEVICE_BUCKET_BYTES = 25 << 20
#: The statistics are doubles, so for more numbers a collective of the buffers' own type is cheaper.
_MOST_BUFFERS_IN_STATS = 1 << 16


class ReducerChoice:
    """Makes the `Reducer` and the `StatsAllGather` that suit one group of workers. A new group needs a new choice.

    Args:
        bucket_group: The `workers`, or a duplicate of their group, in which buckets need no order against other calls.
        link: Runs the collectives of a device; None on a CPU.
        is_cut: Whether the workers share each batch.
        pausing: The model's engine, if its steps wait for the other workers.
        reads_late: Whether the device itself skips a step that is not finite; see `late_reading.py`.

    Attributes:
        stats_end_calls: Whether the round's statistics travel with the last of the engine's calls.
    """

    def __init__(
        self,
        job: JobPlan,
        context: RankContext,
        model: LocalModel,
        group: BatchGroup,
        *,
        workers: CollectiveTransport,
        bucket_group: CollectiveTransport,
        link: DeviceLink | None,
        is_cut: bool,
        pausing: PausingEngine | None,
        reads_late: bool,
    ) -> None:
        self._job = job
        self._context = context
        self._plan = context.plan
        self._model = model
        self._engine = model.engine
        self._group = group
        self._workers = workers
        self._bucket_group = bucket_group
        self._link = link
        self._is_cut = is_cut
        self._pausing = pausing
        self._reads_late = reads_late
        self.stats_end_calls = False

    def make_stats_gather(self) -> StatsAllGather:
        """Return how the round's statistics travel, and set `stats_end_calls`."""
        buffers = self._model.arena.buffers
        is_between_cpu_hosts = not (self._link or self._workers.has_shared_memory)
        arguments = self._workers, len(self._job.sum_names)
        if self.is_alone:
            return LoneStats(*arguments)
        if self._is_cut and is_between_cpu_hosts and 0 < buffers.numel() <= _MOST_BUFFERS_IN_STATS:
            return StatsWithBuffers(*arguments, buffers)
        if self._may_end_calls:
            self.stats_end_calls = True
            return StatsInLastCall(*arguments, self._engine.calls)
        if self._is_update_short:
            return StatsInLastCall(*arguments, StepCalls(self._workers))
        return StatsAllGather(*arguments)

    @property
    def is_alone(self) -> bool:
        """Whether this is the job's only worker, and nothing but the end of a round would need a collective."""
        if self._job.kind.is_loop or self._pausing or (self._link and not self._reads_late):
            return False
        return self._job.topology.workers == 1 and self._plan.step is StepKind.GRADIENT

    @property
    def _may_end_calls(self) -> bool:
        """Whether the round's statistics can also tell the others that this worker's step has made its last call.

        The worker may then have to follow their calls after it has submitted its update. So submitting must neither
        block, as on a device, nor start a collective in the group of the calls.
        """
        if not self._pausing or self._plan.syncs_norms or self._link:
            return False
        codec = self._job.collective.wire(self._context.optimized.layout)
        starts_nothing = not (codec or self._plan.gathers or self._has_several_buckets)
        return bool(self._workers.duplicates or (starts_nothing and (self._workers.shared or self._is_update_short)))

    @property
    def _is_update_short(self) -> bool:
        layout = self._context.optimized.layout
        return self._workers.is_short(layout.numel * layout.dtype.itemsize)

    def make_reducer(self, stream: int) -> Reducer:
        """Call this once the group has its `stats_gather`. `stream` is the seed of the codec's random numbers."""
        workers = self._workers
        model = self._model
        layout = self._context.optimized.layout
        codec = self._job.collective.wire(layout)
        compressor = None
        if not isinstance(codec, Reduction) and (codec or self._plan.gathers):
            return self._make_encoded_reducer(codec or Identity(layout), stream)
        if codec:
            compressor = Compressor(codec, self._plan.error_feedback, stream, device=model.x.device)
        if self.is_alone and not compressor:
            return LoneMean(checks=not self._reads_late)
        if link := self._link:
            buffers = self._group.make_buffer_sum()
            if 0 < self.bucket_bytes < model.gradient.nbytes:
                return BucketedDeviceMean(link, layout, buffers, self.make_bucket_source(), checks=not self._reads_late)
            if compressor:
                return CompressedDeviceMean(link, buffers, compressor)
            return DeviceMean(link, layout, buffers, checks=not self._reads_late)
        if self._has_several_buckets:
            return BucketedAllReduce(CpuLink(self._bucket_group, model.staging), layout, self.make_bucket_source())
        if compressor:
            return CompressedAllReduce(workers, compressor, self._group.add_up)
        if self._is_update_short and isinstance(self._group.stats_gather, StatsInLastCall):
            return FusedStatsMean(workers, layout)
        if workers.shared:
            return SharedMemoryMean(workers, layout, workers.shared)
        return AllReduceMean(self._bucket_group, layout)

    def _make_encoded_reducer(self, codec: Codec[Any], seed: int) -> Reducer:
        link = self._link or CpuLink(self._bucket_group, self._model.staging)
        algorithm = self._job.collective
        feedback = self._plan.error_feedback
        buffer_sum = self._group.make_buffer_sum() if self._link else None
        if not self._plan.gathers and getattr(algorithm.merge, "__func__", None) is Algorithm.merge:
            if codec.is_cast and not feedback and self._has_several_buckets:
                if self._link:
                    return BucketedCast(link, codec, self.bucket_bytes, buffer_sum)
                # Plain memory, since the transport's memory takes a segment, or whole huge pages, for each bucket.
                link = DirectLink(self._bucket_group, self._model.staging, self._bucket_group)
                means = EarlyMeans(link, self._workers.duplicates[1])
                return BucketedCast(link, codec, self.bucket_bytes, None, means)
            scheme = choose_mean(link, codec, feedback, seed)
        elif isinstance(algorithm, Voting) and (sliced := slice_if_cheaper(codec, self._workers.size)):
            scheme = SlicedMerge(link, sliced, algorithm, self._model.state)
        else:
            model = self._model  # the scheme keeps the function, and a cycle would hold the worker's memory
            scheme = GatheredMerge(link, codec, lambda updates: algorithm.merge(updates, model.x, model.state))
        return EncodedReducer(scheme, feedback, seed, buffer_sum)

    def make_bucket_source(self) -> BucketSource:
        engine = self._engine
        get_weight = None if self._plan.weight_index is None else engine.get_batch_weight
        may_block = self._context.torch_group is not None  # MPI's starts never do
        ask_others = self._pausing.may_start_bucket if may_block and self._pausing else None
        gradients = engine.batch_gradient.gradients
        return BucketSource(gradients, engine.flat.read_buffers, self.bucket_bytes, get_weight, ask_others)

    @property
    def _has_several_buckets(self) -> bool:
        return self.bucket_bytes > 0 and len(split_into_runs(self._context.optimized.layout, self.bucket_bytes)) > 1

    @property
    def bucket_bytes(self) -> int:
        """The size of the buckets that are reduced during the backward pass; 0 if none are."""
        if not self._plan.bucket_bytes or self._workers.size == 1 or find_bucket_obstacle(self._job, self._plan):
            return 0
        if self._plan.forces_buckets:
            return self._plan.bucket_bytes
        if self._link:
            return DEVICE_BUCKET_BYTES
        if self._workers.has_shared_memory:
            return 0
        layout = self._context.optimized.layout
        default = choose_bucket_bytes(self._workers.hosts, layout.numel * layout.dtype.itemsize)
        return max(self._plan.bucket_bytes, default)
