"""The sums from which the means of loss and metrics are computed; sums of different batches and ranks add up.

Without weights there is one sum for the loss and one for each metric, and the number of samples divides them. With
weights, the losses of further outputs follow, and then the total weight that divides each of all these, in their order.
Whatever follows these is not part of any mean.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from torch import Tensor

_FURTHER_LOSS = "loss of output "
_WEIGHT = "weight of "
#: The weight of an update without a counted label.
LEAST_WEIGHT = 1e-9
#: The same for the part of a split batch, which must not show in a sum of doubles with the other parts.
LEAST_PART_WEIGHT = 1e-18


def weighted_sum_names(metric_names: Sequence[str], outputs: int) -> tuple[str, ...]:
    """The names of the sums behind these weighted metrics, "loss" first, for a model with so many outputs."""
    terms = (*metric_names, *(f"{_FURTHER_LOSS}{number}" for number in range(1, outputs)))
    return (*terms, *(_WEIGHT + name for name in terms))


def has_weights(names: Sequence[str]) -> bool:
    """Whether the sums of these names are weighted."""
    return _WEIGHT + "loss" in names


def weight_index(names: Sequence[str]) -> int:
    """The position of the total weight of the loss among weighted sums."""
    return names.index(_WEIGHT + "loss")


def update_weight(
    samples: int, sums: Sequence[float] | Tensor, index: int | None, least: float = LEAST_WEIGHT
) -> float:
    """The weight of an update in a mean of gradients: its `samples`, or the sum at `index` if there is one.

    An update with samples has at least the weight `least`, so that every mean of them is defined.
    """
    return samples if index is None or not samples else max(float(sums[index]), least)


def compute_means(names: Sequence[str], sums: Sequence[float], samples: float) -> dict[str, float]:
    """The mean loss and metrics by name, from the `sums` over batches with so many `samples`.

    A mean over nothing is NaN. An output whose labels are all ignored adds nothing to the loss.
    """
    if not has_weights(names):
        return {name: total / samples if samples else math.nan for name, total in zip(names, sums, strict=True)}
    terms = weight_index(names)
    means_by_name: dict[str, list[float]] = {}
    for name, total, weight in zip(names[:terms], sums[:terms], sums[terms : 2 * terms], strict=True):
        output_means = means_by_name.setdefault("loss" if name.startswith(_FURTHER_LOSS) else name, [])
        if weight:
            output_means.append(total / weight)
    return {name: sum(means) if means else math.nan for name, means in means_by_name.items()}


def count_step_by_samples(names: Sequence[str], updates: Sequence[Sequence[float]], samples: int) -> list[list[float]]:
    """The weighted sums of one step's `updates`, scaled so that the total weight of each mean is the step's `samples`.

    The means of the step stay as they are. A step without weight counts with the loss 0, as in Keras.
    """
    index = weight_index(names)
    weight = sum(sums[index] for sums in updates)
    if not weight:
        return [[*sums[:index], samples / len(updates), *sums[index + 1 :]] for sums in updates]
    end = 2 * index
    weights = [sum(sums[place] for sums in updates) or weight for place in range(index, end)] * 2
    return [[sums[place] * samples / weights[place] for place in range(end)] + list(sums[end:]) for sums in updates]


def weigh_summed_numbers(
    names: Sequence[str], summed: Collection[str], parts: Sequence[Sequence[float]], samples: int
) -> list[list[float]]:
    """The sums of a batch's `parts`, with the `summed` numbers weighted as those of the whole batch would be.

    A worker sends these numbers without a weight, since it does not know the weight of the other parts.
    """
    weighted = [list(sums) for sums in parts]
    for place in map(names.index, summed):
        weight = sum(sums[weight_index(names) + place] for sums in parts) if has_weights(names) else samples
        for sums in weighted:
            sums[place] *= weight
    return weighted


def with_unit_weights(names: Sequence[str], sums: Sequence[float], samples: int) -> list[float]:
    """Unweighted `sums` over so many `samples` as the weighted sums of these `names`, each sample with the weight 1."""
    further = [0.0] * (len(names) // 2 - len(sums))
    return [*sums, *further, *[float(samples)] * len(sums), *further]
