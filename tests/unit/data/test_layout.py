"""Which parts of a collated batch are cut."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch.utils.data import default_collate

from nnlo.data.cut import ALL_ROWS
from nnlo.data.datasets.layout import BatchLayout
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE, warn_once
from nnlo.loop.data.split import count_rows
from tests.support.collations import Padded
from tests.support.loops import warnings_of_nnlo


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


@pytest.mark.parametrize("form", ["pair", "arrays of samples", "dicts of samples", "samples", "objects"])
def test_a_first_batch_of_two_samples(form):
    collate = FORMS[form]
    assert describe(BatchLayout().take(collate([2, 3]), slice(1, 2), 2)) == describe(collate([3]))


def test_a_tuple_of_two_lists_is_no_list_of_two_samples():
    assert BatchLayout().take((["a", "b"], [0, 1]), slice(1, 2), 2) == (["b"], [1])


def test_a_batch_of_lists_alone_is_counted_by_them():
    assert BatchLayout().count(FORMS["only lists"]([1, 3, 4]), 2) == 3


def test_a_list_may_change_its_role_between_batches():
    layout = BatchLayout()
    layout.take({"x": torch.zeros(3), "names": []}, ALL_ROWS, 3)
    assert layout.take({"x": torch.zeros(3), "names": ["a", "b", "c"]}, slice(2, 3), 3)["names"] == ["c"]


def test_a_short_list_of_indices_is_cut_after_a_check_for_the_full_size():
    layout = BatchLayout()
    layout.take([7, 8, 9], ALL_ROWS, 5)
    assert layout.take([7, 8, 9], slice(1, 3), 3) == [8, 9]


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("kind", [torch.jagged, torch.strided], ids=str)
def test_nested_tensors_of_torch_are_cut(kind):
    sequences = [torch.arange(length) for length in (3, 1, 2)]
    part = BatchLayout().take({"x": torch.nested.nested_tensor(sequences, layout=kind)}, slice(1, 3), 3)["x"]
    assert (part.layout, [row.tolist() for row in part.unbind()]) == (kind, [[0], [0, 1]])


@pytest.mark.parametrize("samples", [2, 3])
@pytest.mark.parametrize("kind", [list, tuple])
def test_time_first_is_refused(kind, samples):
    with pytest.raises(OptionsError, match=rf"a batch of {samples} has an array of shape \(5, {samples}\)"):
        BatchLayout().take(kind([torch.zeros(5, samples), torch.zeros(samples)]), slice(0, 1), samples)


def test_a_part_has_the_structure_of_its_batch():
    batch = {"x": [torch.arange(3)], "names": ("a", "b", "c"), "scale": torch.tensor(7), "task": "abc"}
    part = BatchLayout().take(batch, slice(1, 2), 3)
    assert part == {"x": [torch.tensor([1])], "names": ("b",), "scale": 7, "task": "abc"}


def test_a_refusal_names_the_place_of_the_array():
    batch = torch.zeros(3), {"id": 1, "inputs": Padded(torch.zeros(3), torch.zeros(5, 3))}
    with pytest.raises(OptionsError, match=r"\(5, 3\), batch\[1\]\['inputs'\]\['mask'\]: .* or try this$"):
        BatchLayout("try this").take(batch, slice(1), 3)


def make_images(count, channels=3):
    return [torch.rand(channels, 4 + number, 5) for number in range(count)]


def make_frames(count, atoms):
    return [{"positions": torch.rand(atoms, 3), "energy": 0.5} for _ in range(count)]


def cut_unknown(batch, layout=None):
    """The first row or sample of a batch of unknown size, and the warnings."""
    layout = layout or BatchLayout()
    warn_once.cache_clear()
    WARNED_ONCE.clear()
    with warnings_of_nnlo() as texts:
        return describe(layout.take(batch, slice(1), count_rows(batch, layout))), texts


@pytest.mark.parametrize(
    "batch",
    [
        (make_images(3), torch.arange(3)),
        (tuple(make_images(2, channels=2)), torch.arange(2)),
        {"images": make_images(4), "labels": [0, 1, 2, 3]},
        FORMS["two inputs"]([2, 3]),
        make_images(3),
        make_images(8),
        tuple(make_images(8)),
        make_images(5, channels=12),
        make_frames(1, atoms=12),
        make_frames(2, atoms=12),
        make_frames(4, atoms=4),
        (torch.arange(2), [torch.rand(2, 4), None]),
        (torch.arange(2), [torch.arange(2), torch.arange(1)]),
    ],
)
def test_a_list_with_two_readings_is_refused(batch):
    with pytest.raises(OptionsError, match=r"may hold \d samples, .* like \(\d+,.*run.split\(\) the indices"):
        cut_unknown(batch)


@pytest.mark.parametrize("kind", [list, tuple])
@pytest.mark.parametrize(("fields", "rows"), [(1, 8), (2, 8), (2, 2), (2, 3), (3, 4)])
def test_a_few_like_arrays_are_fields(kind, fields, rows):
    batch = kind(make_images(fields, channels=rows))
    assert cut_unknown(batch) == (describe(kind(array[:1] for array in batch)), [])


@pytest.mark.parametrize("samples", [2, 3, 4])
@pytest.mark.parametrize(
    "collate",
    [
        lambda images: [torch.stack([image[0, 0] for image in images]), torch.arange(len(images))],
        lambda images: [images, [{"size": torch.zeros(len(image[0]), 2)} for image in images]],
        lambda images: [{"image": image, "lines": image[0].repeat(2, 1)} for image in images],
        lambda images: [(image, number) for number, image in enumerate(images)],
    ],
)
def test_a_list_with_one_reading_is_cut_in_silence(collate, samples):
    images = make_images(samples, channels=7)
    with warnings_of_nnlo() as texts:
        assert describe(BatchLayout().take(collate(images), slice(1), samples)) == describe(collate(images[:1]))
    assert not texts


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("make", [make_images, lambda count: list("abc"[:count])])
def test_the_lists_of_default_collate_hold_fields(make, size):
    samples = [(make(size), make(size)) for _ in range(size)]
    part = BatchLayout(stacks=True).take(default_collate(samples), slice(1), size)
    assert describe(part) == describe(default_collate(samples[:1]))


def test_samples_of_several_forms_are_counted_and_cut():
    batch = make_images(2), [torch.rand(2, 4), torch.tensor([])]
    assert cut_unknown(batch) == (describe((batch[0][:1], batch[1][:1])), [])


def test_earlier_batches_choose_between_two_readings():
    layout = BatchLayout()
    cut_unknown([*make_frames(2, atoms=5), *make_frames(1, atoms=6)], layout)
    frames = make_frames(4, atoms=12)
    assert cut_unknown(frames, layout) == (describe(frames[:1]), [])
