"""Which parts of a collated batch are cut."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pytest
import torch

from nnlo.data.datasets.layout import BatchLayout
from nnlo.errors import OptionsError
from tests.support.collations import Padded


class Pair(NamedTuple):
    first: object
    second: object


@dataclass
class Fields:
    values: torch.Tensor
    names: list


def make_rows(numbers):
    return torch.tensor(numbers)[:, None].repeat(1, 2)


def make_boxes(number):
    """The last two of seven samples have two boxes each, so that they look like arrays with a row for each sample."""
    return torch.full((2 if number >= 5 else number, 4), number)


#: Each makes a batch of the samples with some numbers.
FORMS = {
    "pair": lambda numbers: [make_rows(numbers), torch.tensor(numbers)],
    "two inputs": lambda numbers: ([make_rows(numbers), -make_rows(numbers)], np.array(numbers)),
    "arrays of samples": lambda numbers: (make_rows(numbers), list(map(make_boxes, numbers))),
    "dicts of samples": lambda numbers: (make_rows(numbers), [{"boxes": make_boxes(n), "id": n} for n in numbers]),
    "only lists": lambda numbers: (tuple(torch.full((2, 3), n) for n in numbers), tuple(map(make_boxes, numbers))),
    "samples": lambda numbers: [(make_boxes(number), number) for number in numbers],
    "no arrays": lambda numbers: [[str(number) for number in numbers], list(numbers)],
    "scalars of samples": lambda numbers: {"x": make_rows(numbers), "ids": list(map(torch.tensor, numbers))},
    "values of the batch": lambda numbers: (torch.tensor([0.3]), make_rows(numbers), torch.tensor(0.3), 0.3, [4, 9]),
    "objects": lambda numbers: Pair(Padded(make_rows(numbers), make_rows(numbers)), Fields(np.array(numbers), numbers)),
}


def describe(part):
    """The types and values of a batch."""
    if isinstance(part, torch.Tensor | np.ndarray):
        return type(part), part.tolist()
    if isinstance(part, list | tuple):
        return type(part), list(map(describe, part))
    if isinstance(part, dict):
        return {name: describe(value) for name, value in part.items()}
    return (type(part), describe(vars(part))) if hasattr(part, "__dict__") else part


@pytest.mark.parametrize("last", [[5, 6], [4, 5, 6], [6]], ids=str)
@pytest.mark.parametrize("form", FORMS)
def test_a_part_is_the_batch_of_its_samples(form, last):
    collate = FORMS[form]
    layout = BatchLayout()
    assert describe(layout.take(collate([0, 1, 2, 3, 4]), slice(1, 4), 5)) == describe(collate([1, 2, 3]))
    assert layout.count(collate(last), 99) == len(last)
    assert describe(layout.take(collate(last), slice(0, 1), len(last))) == describe(collate(last[:1]))


@pytest.mark.parametrize("form", ["pair", "two inputs", "arrays of samples", "dicts of samples", "samples", "objects"])
def test_a_first_batch_of_two_samples(form):
    collate = FORMS[form]
    assert describe(BatchLayout().take(collate([2, 3]), slice(1, 2), 2)) == describe(collate([3]))


def test_a_tuple_of_two_lists_is_no_list_of_two_samples():
    assert BatchLayout().take((["a", "b"], [0, 1]), slice(1, 2), 2) == (["b"], [1])


def test_a_batch_of_lists_alone_is_counted_by_them():
    assert BatchLayout().count(FORMS["only lists"]([1, 3, 4]), 2) == 3


def test_a_list_may_change_its_role_between_batches():
    layout = BatchLayout()
    layout.learn({"x": torch.zeros(3), "names": []}, 3)
    assert layout.take({"x": torch.zeros(3), "names": ["a", "b", "c"]}, slice(2, 3), 3)["names"] == ["c"]


def test_a_short_list_of_indices_is_cut_after_a_check_for_the_full_size():
    layout = BatchLayout()
    layout.learn([7, 8, 9], 5)
    assert layout.take([7, 8, 9], slice(1, 3), 3) == [8, 9]


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("kind", [torch.jagged, torch.strided], ids=str)
def test_nested_tensors_of_torch_are_cut(kind):
    sequences = [torch.arange(length) for length in (3, 1, 2)]
    part = BatchLayout().take({"x": torch.nested.nested_tensor(sequences, layout=kind)}, slice(1, 3), 3)["x"]
    assert (part.layout, [row.tolist() for row in part.unbind()]) == (kind, [[0], [0, 1]])


@pytest.mark.parametrize("samples", [2, 3])
def test_time_first_is_refused(samples):
    with pytest.raises(OptionsError, match=rf"a batch of {samples} has an array of shape \(5, {samples}\)"):
        BatchLayout().take((torch.zeros(5, samples), torch.zeros(samples)), slice(0, 1), samples)
