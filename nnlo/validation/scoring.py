"""Scores the data of an evaluation, after adapting the step to the model on each rank.

What a user's step returns is learnt from the first real batch and not from a trial: the step may collect what it sees.
Only a step that shows a sign of a sum there gets further calls, to find out how a short batch counts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import torch

from nnlo.adapter import adapter_of
from nnlo.comm import tags
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_broadcast, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.loader import Batch, BatchLoader
from nnlo.data.plan import ProbeBatch, ValidationDataPlan
from nnlo.errors import DataError, Preempted
from nnlo.logs import LOG, warn_once
from nnlo.manager.data_probe import add_data_hint
from nnlo.manager.setup.collation import plan_validation_collation
from nnlo.manager.setup.loss_rule import plan_joining
from nnlo.manager.setup.probe import StepFacts, adapt_to_facts, inspect_validation, probe_validation
from nnlo.model.batch_step import StepResult
from nnlo.model.checks import run_step, with_input_names
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.inspect.cross_entropies import TargetRecorder
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts
from nnlo.model.inspect.saved_tensors import has_lazy_tensors
from nnlo.model.inspect.state import SavedState, preserve_state
from nnlo.model.labels import first_tensor
from nnlo.model.precision import refuse_idle_amp
from nnlo.model.replica import try_on_device
from nnlo.model.scores.threshold import THRESHOLDS, OutputKindRecorder, observe_threshold
from nnlo.model.step.evaluation import Evaluation
from nnlo.model.step.modes import eval_mode
from nnlo.runtime.forks import EndForks
from nnlo.runtime.rng import RngState, isolated_rng
from nnlo.storage.blob_channel import BlobChannel
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.placement import device_of
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.training.signals import SignalCatcher
from nnlo.validation.messages import CannotShare
from nnlo.validation.rounds import SharedEvaluation, dismiss_helpers, serve_requests
from nnlo.validation.scorer import BatchFallback, Scorer
from nnlo.validation.sums import SumRecorder, find_summed_scores

#: The obstacle by which a helper tells rank 0 that the job is preempted.
_SIGNALLED = "a signal to another rank"


@dataclass(eq=False)
class RankScoring:
    """One rank's part in scoring. Every rank of the job calls `adapt`, and then `run`.

    Args:
        ranks: The ranks that compute, beginning with 0.
        job: The job, with its weighted loss.
        state: This rank's model, on its device.
        sample: A few samples of the data, on the ranks that compute.
        signals: Catches the signals that end the pass with `Preempted`.
    """

    transport: Transport
    ranks: Sequence[int]  # the ranks that compute, beginning with 0
    job: JobPlan  # with its weighted loss
    state: SavedState  # this rank's model, on its device
    sample: ProbeBatch  # a few samples of the data, on the ranks that compute
    signals: SignalCatcher  # catches the signals that end the pass with `Preempted`

    def __post_init__(self) -> None:
        self._module = self.state.module
        self._computes = self.transport.rank in self.ranks
        self._learns_from_step = self.job.loss.step.function(validates=True) is not None
        self._first: _FirstBatch | None = None
        self._shared: SharedEvaluation | None = None
        self.facts = StepFacts()  # what the step has shown on rank 0

    async def adapt(self) -> None:
        """Adapt the job to the model. Without a step of the user's, try the model on a few samples."""
        await run_on_all(self.transport, self._adapt_to_model)
        if any(await all_gather_object(self.transport, self._computes and has_lazy_tensors(self._module))):
            self._learns_from_step = False  # each rank would initialize the layer under the seed of another batch
        if not self._learns_from_step:
            await self._learn_from(partial(probe_validation, self.job, self.state, self.sample), self.ranks)
            self.state.restore()

    async def run(self, plan: ValidationDataPlan) -> dict[str, float] | None:
        """Returns the loss and the metrics on rank 0; None elsewhere. Raises the same NnloError on all ranks."""
        data = self._open_data(plan, self.job.request.kept_val_batch)
        with ExitStack() as modes:
            if self._computes:
                with self.state.watching():  # `eval()` may merge an adapter into the weights
                    modes.enter_context(eval_mode(self._module))
            if self._learns_from_step:
                await self._learn_from(partial(data.run, partial(self._run_first_batch, data)), [0])
            await self._learn_sums(data.plan)
            cutter = self.job.loss.step.micro_batching
            if cutter and cutter.needs_whole:  # the first micro-batch cannot be scored without the others
                self._first = None
                data = self._open_data(plan_validation_collation(self.job, plan), data.size)
            if self.transport.rank == 0:
                return await self._lead(data)
            if self._computes:
                channel = self._open_channel(0)
                scorer = self._make_scorer()
                if self._learns_from_step:  # no trial has shown which weights it writes to
                    scorer.watch_next = self.state.watching
                await serve_requests(channel, scorer, data)
            await raise_on_all(self.transport, None)
            return None

    def _adapt_to_model(self) -> None:
        if self._computes:
            refuse_idle_amp(self._module, self.job.amp)
            job = adapter_of(self._module).adapt_job(self.job, self.sample)
            placed = job.with_placed_objective(device_of(self._module), self._module)
            loss = with_input_names(placed.loss, self._module, self.sample.feature_names)
            if loss.step.function(validates=True) and placed.metrics:
                asked = () if placed.has_default_metrics else tuple(metric.name for metric in placed.metrics)
                loss = loss.with_step(replace(loss.step, finds_output=True, asked_metrics=asked))
            self.job = placed.add(loss=loss)

    async def _learn_from(self, find_facts: Callable[[], StepFacts], ranks: Sequence[int]) -> None:
        """Call `find_facts` on `ranks`, and adapt the job on all ranks to what rank 0 has seen."""

        def find() -> StepFacts:
            if self.transport.rank not in ranks:
                return StepFacts()
            with GatherCalls() as calls:
                own = find_facts()
            return replace(own, calls_gather=calls.count > 0)

        own = await run_on_all(self.transport, find)
        self.facts = facts = StepFacts(**(await all_gather_object(self.transport, asdict(own)))[0])
        self.job = plan_joining(adapt_to_facts(self.job, facts), [facts], facts.calls_gather)

    async def _learn_sums(self, plan: ValidationDataPlan) -> None:
        """Tell all ranks which scores rank 0 finds to be sums over a batch."""

        def find() -> list[str]:
            if self._first and not self._first.may_have_summed:
                return []
            return find_summed_scores(self.job, self._module, self.facts, plan, self.sample)

        summed = await run_and_broadcast(self.transport, find)
        self.job = self.job.with_step(summed_scores=tuple(summed))

    def _run_first_batch(self, data: BatchFallback) -> StepFacts:
        batch = read_first_batch(self.job, data.open_loader())
        x, y = self._make_scorer().begin_batch(0, batch)
        with add_data_hint(self.sample.schema):
            self._first = _FirstBatch(self.job, self.state, replace(batch, x=x, y=y))
        return self._first.facts

    def _make_scorer(self) -> Scorer:
        seed = derive_seed(self.job.seed, SeedPurpose.VALIDATION)
        return Scorer(self._module, self.job.loss, self.job.metrics, seed, self._check_signals)

    def _check_signals(self) -> None:
        cause = self.signals.caught
        if cause and self.transport.rank:
            raise CannotShare(_SIGNALLED)
        if self._shared and self._shared.obstacle == _SIGNALLED:
            cause = cause or _SIGNALLED
        if cause:
            raise Preempted(f"stopped by {cause} while scoring --test-data: resume the job to get the score")

    def _open_data(self, plan: ValidationDataPlan, size: int | None) -> BatchFallback:
        dtype = parameter_dtype(self._module) if self._computes else torch.get_default_dtype()
        subject = f"scoring {self.job.config.scored_set.flag}"
        data = BatchFallback(plan, dtype, self.job.request.tested_rank_batch, len(self.ranks) > 1, subject)
        data.use_size(size)
        return data

    def _open_channel(self, rank: int) -> BlobChannel:
        return BlobChannel(self.transport, self.transport.peers[rank], tag=tags.EVALUATION)

    async def _lead(self, data: BatchFallback) -> dict[str, float] | None:
        helpers = [self._open_channel(rank) for rank in self.ranks[1:]]
        results = None
        fault = None
        try:
            with torch.no_grad(), EndForks():
                results = await self._score(data, helpers)
        except Exception as error:
            fault = error
        self._shared = None  # its scorer refers to this object, which would keep the outputs alive
        await dismiss_helpers(helpers)
        await raise_on_all(self.transport, fault)
        return results

    async def _score(self, data: BatchFallback, helpers: Sequence[BlobChannel]) -> dict[str, float]:
        while True:
            try:
                return await self._score_once(data, helpers)
            except Exception as error:
                data.recover(error)
            self._first = None
            self._shared = None

    async def _score_once(self, data: BatchFallback, helpers: Sequence[BlobChannel]) -> dict[str, float]:
        scorer = self._make_scorer()
        done = 0
        if self._first:
            self._first.add_to(scorer.evaluation)
            self._first = None  # which frees its outputs
            done = 1
        shared = SharedEvaluation(scorer, data, helpers)
        self._shared = shared
        results = await shared.run(done)
        if shared.obstacle:
            LOG.info("rank 0 evaluates alone, since %s", shared.obstacle)
        return results


def read_first_batch(job: JobPlan, loader: BatchLoader) -> Batch:
    """Begin a pass over the data. Raises DataError if it is empty."""
    batch = next(loader.iter_batches(1, 0, 1), None)
    if batch is None:
        flag = job.config.scored_set.flag
        raise DataError(f"{flag}: there is no sample to evaluate: give data that can be read several times")
    return batch


class _FirstBatch:
    """Runs the step on the first batch of a pass, or on its first micro-batch. Raises OptionsError.

    Args:
        job: The job, whose loss and metrics are on the model's device.
        state: The saved model, which is in eval mode.
        batch: The batch, on that device.

    Attributes:
        facts: What the step has shown.
        may_have_summed: Whether it has shown a sign of a sum over the samples.
    """

    def __init__(self, job: JobPlan, state: SavedState, batch: Batch) -> None:
        self._job = job
        self._module = state.module
        self._parts: list[tuple[Any, Any, int]] = [(batch.x, batch.y, batch.samples)]
        if cutter := job.loss.step.micro_batching:
            self._parts = cutter.cut(*self._parts[0])
        targets = TargetRecorder()
        kinds = OutputKindRecorder()
        sums = SumRecorder(self._parts[0][2])
        with state.watching(sums, *([targets, kinds] if job.metrics else [])):
            self._result = try_on_device(self._module, self._run_step)
        self.may_have_summed = sums.may_have_summed(self._result)
        self._generators = RngState()
        first = Batch(*self._parts[0])
        with catch_kernel_asserts(device_of(self._module)):
            self.facts: StepFacts = inspect_validation(job, self._module, job.loss, self._result, targets, first)
        if self.facts.needs_threshold:
            self.facts = replace(self.facts, threshold=self._find_threshold(kinds))

    def add_to(self, evaluation: Evaluation) -> None:
        """Add the step's result to `evaluation`, and score the other micro-batches."""
        first, *others = self._parts
        self._generators.restore()
        score = evaluation.score_result(self._result, self._module, *first)
        evaluation.add(score._replace(batch_size=sum(samples for _, _, samples in self._parts)))
        for part in others:
            evaluation.add(evaluation.score(self._module, *part))

    def _run_step(self) -> StepResult:
        x, y, samples = self._parts[0]
        with torch.enable_grad():  # the step's copy of the batch then keeps `requires_grad`
            return run_step(self._module, x, y, self._job.loss, validates=True, samples=samples)

    def _find_threshold(self, kinds: OutputKindRecorder) -> float:
        """Tell logits from probabilities. Only if the real call leaves that open does the step run again."""
        loss = self._job.loss
        if kind := loss.step.output_kind or kinds.find_kind(first_tensor(self._result.output)):
            return THRESHOLDS[kind]
        unused = [self._result]

        def run() -> StepResult:
            if unused:
                return unused.pop()
            if not self._job.has_default_metrics:  # those go with a training's step, which `fit` has repeated too
                warn_once(
                    "the step is called again on its first batch, to tell logits from probabilities: give --output-kind"
                )
            with isolated_rng(0), preserve_state(self._module, is_sparing=True):
                return self._run_step()

        return observe_threshold(self._module, loss, run)
