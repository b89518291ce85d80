"""Learns what a user's step returns from the first real batch, since the step may collect what it sees."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from nnlo.data.loader import Batch
from nnlo.logs import warn_once
from nnlo.manager.setup.probe import StepFacts, inspect_validation
from nnlo.model.batch_step import StepResult
from nnlo.model.checks import run_step
from nnlo.model.inspect.cross_entropies import TargetRecorder
from nnlo.model.inspect.state import SavedState, preserve_state
from nnlo.model.labels import first_tensor
from nnlo.model.replica import try_on_device
from nnlo.model.scores.threshold import THRESHOLDS, OutputKindRecorder, observe_threshold
from nnlo.model.step import Evaluation
from nnlo.runtime.rng import RngState, isolated_rng
from nnlo.training.plan.job_plan import JobPlan


class FirstBatch:
    """Runs the step on the first batch of a pass, or on its first micro-batch. Raises OptionsError.

    Args:
        job: The job, whose loss and metrics are on the model's device.
        state: The saved model, which is in eval mode.
        batch: The batch, on that device.

    Attributes:
        facts: What the step has shown.
    """

    def __init__(self, job: JobPlan, state: SavedState, batch: Batch) -> None:
        self._job = job
        self._module = state.module
        self._parts: list[tuple[Any, Any, int]] = [(batch.x, batch.y, batch.samples)]
        if cutter := job.loss.step.micro_batching:
            self._parts = cutter.cut(*self._parts[0])
        targets = TargetRecorder()
        kinds = OutputKindRecorder()
        with state.watching(*([targets, kinds] if job.metrics else [])):
            self._result = try_on_device(self._module, self._run_step)
        self._generators = RngState()
        first = Batch(*self._parts[0])
        self.facts: StepFacts = inspect_validation(job, self._module, job.loss, self._result, targets, first)
        if self.facts.needs_threshold:
            self.facts = replace(self.facts, threshold=self._find_threshold(kinds))

    def add_to(self, evaluation: Evaluation) -> None:
        """Add the step's result to `evaluation`, and score the other micro-batches."""
        first, *others = self._parts
        self._generators.restore()
        evaluation.add(evaluation.score_result(self._result, self._module, *first))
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
            warn_once(
                "the step is called again on its first batch, to tell logits from probabilities: give --output-kind"
            )
            with isolated_rng(0), preserve_state(self._module, is_sparing=True):
                return self._run_step()

        return observe_threshold(self._module, loss, run)
