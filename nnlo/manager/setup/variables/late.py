"""Ends a run whose loss or outputs have begun to read an attribute that each worker has kept for itself."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from torch import nn

from nnlo.data.plan import ProbeBatch
from nnlo.errors import TrainingError
from nnlo.manager.setup.probe import list_trial_batches
from nnlo.manager.setup.variables.readers import Experiments
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import describe_declaration, get_step_state, is_alike
from nnlo.model.inspect.variables import Trait
from nnlo.model.losses import Loss
from nnlo.model.sync_norm.layers import list_norms, without_process_group
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import RNG_LOCK
from nnlo.training.plan.job_plan import JobPlan


def plan_late_check(job: JobPlan, context: RankContext) -> Callable[[], None] | None:
    """Return what a worker calls now and then, and at the end; None if the parts of its batches leave nothing apart."""
    sample = context.train_data.sample
    if job.batch_parts == 1 or job.whole_reason or job.gather_loss is False or sample is None:
        return None
    if not any(map(_is_apart, get_step_state(context.module).traits.values())):
        return None
    return partial(_check, context.module, job.loss, sample)


def _is_apart(traits: Trait) -> bool:
    is_unread = Trait.CARRIED in traits and not traits & (Trait.READ | Trait.ROWS | Trait.RESIZED)
    return is_unread and not is_alike(traits) and bool(traits & (Trait.ATTRIBUTE | Trait.BUFFER))


def _check(module: nn.Module, loss: Loss, sample: ProbeBatch) -> None:
    variables = get_step_state(module).select(_is_apart)
    with RNG_LOCK, warnings.catch_warnings(action="ignore"), ExitStack() as contexts:
        for layer in list_norms(module, includes_plain=False):
            contexts.enter_context(without_process_group(layer))
        state = contexts.enter_context(SavedState(module, is_sparing=True))
        read, _ = Experiments(state, loss, list_trial_batches(sample, module)[0], variables).find_read_values(variables)
    if read:
        raise TrainingError(
            f"the step has begun to read '{read[0].name}', which each worker has computed from its own samples: "
            f"{describe_declaration(module, read[0])}, and train anew"
        )
