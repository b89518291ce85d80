"""Decides from the traits of a step's variables whether batches can be divided, and which attributes are followed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from torch import Tensor, nn

from nnlo.data.plan import TrainingDataPlan
from nnlo.model.inspect.saved_tensors import LARGE
from nnlo.model.inspect.step_state import get_step_state, has_own_rows, is_extra_state, is_needed
from nnlo.model.inspect.variables import Trait, is_array, is_models_buffer, list_attribute_variables
from nnlo.tensors.attributes import follow_attributes
from nnlo.tensors.flat import Layout
from nnlo.training.plan.job_plan import JobPlan


def find_obstacle(job: JobPlan, module: nn.Module, data: TrainingDataPlan, calls_gather: bool) -> str:
    """Return why the variables need whole batches, and the cure, if no comparison with the parts would show that."""
    for name, traits in get_step_state(module).traits.items():
        if has_own_rows(traits):
            if not _has_equal_parts(job, data):
                return (
                    f"'{name}' carries a state for each row of a batch, and the rows of a worker may change: give "
                    "batches of one size, as with drop_last=True, and no automatic shares or sample sizes"
                )
        elif Trait.READ in traits and not (calls_gather or is_models_buffer(name, traits)):
            is_log = Trait.GROWING in traits and traits & (Trait.SAMPLED | Trait.SIZED)
            if is_log or Trait.ROWS | Trait.MIXED in traits:
                return f"the step reads what '{name}' keeps of earlier batches: fill it from nnlo.gather(x)"
    return ""


def _has_equal_parts(job: JobPlan, data: TrainingDataPlan) -> bool:
    if job.data.makes_batches or job.config.ranks.has_automatic_shares or job.config.sample_sizes is not None:
        return False
    return data.samples == data.batches * job.data.batch_size or data.batches == 1


def follow_state(job: JobPlan, module: nn.Module, layout: Layout) -> None:
    """Before the training, ready the model's `StepState`, and have the attributes that are state followed."""
    state = get_step_state(module)
    is_one_worker = bool(job.whole_reason) or job.topology.workers == job.topology.processes == 1
    parts = 1 if job.whole_reason else job.batch_parts
    state.begin({slot.name for slot in (*layout.buffers, *layout.counters)}, parts)

    def select(is_chosen: Callable[[Trait], object]) -> set[str]:
        return {name for name, traits in state.traits.items() if is_extra_state(traits) and is_chosen(traits)}

    def is_learnt(traits: Trait) -> bool:
        # Where no batch is divided, to follow a moving average in vain costs little.
        is_average = parts == 1 and Trait.CARRIED in traits and Trait.METER not in traits
        is_tensor = bool(traits & (Trait.TENSOR | Trait.UNSORTED)) and Trait.ROWS not in traits
        return is_tensor and (Trait.READ in traits or is_average)

    tensors = {one.name: one.value for one in list_attribute_variables(module) if one.has(Trait.ATTRIBUTE)}
    tensors = {name: value for name, value in tensors.items() if type(value) is Tensor and is_array(value)}
    constants = {name for name in tensors if not state.is_sorted(name)}
    learnt = select(is_learnt)
    needed = select(lambda traits: is_needed(traits) and not has_own_rows(traits))
    counts = select(lambda traits: Trait.MOVING in traits and not traits & (Trait.TENSOR | Trait.INDEX))
    # A count may also decide when a tensor that has been constant so far begins to change.
    learnt |= _select_beside(needed | counts, learnt) | _select_beside(counts, constants)
    of_worker = counts | select(lambda traits: has_own_rows(traits) or Trait.CARRIED | Trait.METER in traits)
    small = {name for name in constants if tensors[name].numel() < LARGE}
    follow_attributes(module, learnt, needed | of_worker if is_one_worker else needed, small)


def _select_beside(paths: Iterable[str], others: Collection[str]) -> set[str]:
    """Those of `paths` whose object also has one of the attributes `others`."""
    holders = {path.rpartition(".")[0] for path in others}
    return {path for path in paths if path.rpartition(".")[0] in holders}
