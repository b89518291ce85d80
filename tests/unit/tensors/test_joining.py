"""Joining the parts of a batch gives the batch back, whatever its structure."""

import gc
import random
import weakref
from itertools import accumulate, pairwise

import pytest
import torch

from nnlo import PerSample
from nnlo.data.datasets.layout import BatchLayout
from nnlo.errors import OptionsError
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.messages import read_message, write_part
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from tests.support.nested_batches import assert_same_batch, make_batch, score


def join(values, sizes, memory=None):
    """The batch that each worker gets, and the warnings."""
    parts = [Part([Piece(value, [size], memory or ListMemory())]) for value, size in zip(values, sizes, strict=True)]
    outlines = [read_message(write_part(part)).outlines for part in parts]
    joining = Joining(outlines, memory)
    for part in parts:
        joining.check(part)
    packed = [joining.pack(own, part.tensors) for own, part in zip(outlines, parts, strict=True)]
    tensors = [torch.cat(column) for column in zip(*packed, strict=True)]
    return [joining.fill(value, tensors) for value in values], joining.doubts


@pytest.mark.parametrize("workers", [3, 1, 2, 4])
def test_random_batches_come_back_with_their_gradients(workers):
    for seed in range(50):
        generator = random.Random(seed)
        sizes = [size for _ in range(workers) if (size := generator.randint(0, 2))] or [1]
        weight = torch.tensor(1.5, dtype=torch.float64, requires_grad=True)
        bounds = list(accumulate(sizes, initial=0))
        batches, _ = join([make_batch(seed, range(*rows), weight) for rows in pairwise(bounds)], sizes)
        whole = make_batch(seed, range(sum(sizes)), weight)
        for batch in batches:
            assert_same_batch(batch, whole)
        found, expected = (torch.autograd.grad(score(batch) + weight, weight) for batch in (batches[0], whole))
        torch.testing.assert_close(found, expected)


def rows(*lengths, width=4):
    return [torch.rand(length, width) for length in lengths]


@pytest.mark.parametrize(
    ("first", "second", "length", "warning"),
    [
        (rows(2, 2), rows(2, 2), 2, "takes them for fields"),
        (rows(0, 2), rows(1, 1), 2, "takes them for fields"),
        (["size", "age"], ["size", "age"], 2, "takes them for fields"),
        (["train", "train"], ["train", "train"], 4, "takes them for samples"),
        (["a", "b"], ["c", "d"], 4, ""),
        ([0, 1], [0, 1], 4, ""),
        ([*rows(3), *rows(3, width=5)], [*rows(3, width=6), *rows(3)], 4, ""),
        (rows(5, 5), rows(5, 5, width=7), 4, "takes them for samples"),
        ([torch.rand(3), torch.rand(3, 4)], [torch.rand(5), torch.rand(5, 4)], 2, "takes them for fields"),
        (("size", "age"), ("size", "age"), 2, ""),
        (("a",), ("b", "c"), 1, ""),
        (rows(2, 8), rows(2, 8), 2, "takes them for fields"),
        (rows(5, 5), rows(7, 7), 2, "takes them for fields"),
        ([torch.rand(2, 3), torch.ones(2).long()], [torch.rand(2, 3), torch.ones(2).long()], 2, ""),
        ([*rows(5), *rows(2, width=3)], [*rows(7), *rows(2, width=3)], 2, "takes them for fields"),
        (list(torch.rand(2)), list(torch.rand(2)), 2, "takes them for fields"),
        ([("a", "b"), ("c", "d")], [("e", "f"), ("g", "h")], 2, "takes them for fields"),
        (tuple(rows(1, 3)), tuple(rows(4, 2)), 2, ""),
        (rows(1, 3), rows(4, 2), 4, "takes them for samples"),
        (PerSample(rows(2, 2)), PerSample(rows(2, 2)), 4, ""),
        (["cat", "dog", "bird"], ["cat", "dog", "bird"], 3, ""),
        (["a"], ["b", "c"], 1, "stays as it is"),
    ],
)
def test_a_list_with_two_readings_gets_a_warning_in_parts_of_two_samples(first, second, length, warning):
    (batch, _), doubts = join([first, second], [2, 2])
    assert len(batch) == length
    assert len(doubts) == bool(warning)
    assert all(warning in doubt and "nnlo.PerSample" in doubt for doubt in doubts)


def test_one_part_of_another_size_shows_fields():
    (batch, _), doubts = join([rows(1, 3), rows(4, 2)], [2, 3])
    assert (list(map(len, batch)), doubts) == ([5, 5], [])


#: Each gives the items of a list with as many as a part has samples, which may be tasks as well as samples.
AMBIGUOUS = {
    "tensors": lambda size, part: rows(*range(5 + part, 5 + part + size)),
    "dicts with counts": lambda size, part: [{"rows": torch.rand(7 + part), "count": part} for _ in range(size)],
    "an empty one": lambda size, part: [*rows(*range(7, 6 + size)), *(rows(9) if part else [torch.tensor([])])],
}


@pytest.mark.parametrize("size", [4, 1, 2, 3, 16])
@pytest.mark.parametrize("items", AMBIGUOUS)
def test_only_a_plain_list_of_the_step_gets_a_warning_at_any_size(items, size):
    parts = [AMBIGUOUS[items](size, part) for part in range(2)]
    (batch, _), doubts = join(parts, [size, size])
    assert (len(batch), len(doubts)) == (2 * size, 1)
    assert not join(list(map(PerSample, parts)), [size, size])[1]
    memory = ListMemory()
    for part in parts:
        memory.note_batch({"labels": part}, size)
    (batch, _), doubts = join(parts, [size, size], memory)
    assert (len(batch), doubts) == (2 * size, [])


def test_a_tuple_holds_fields_without_a_warning():
    (batch, _), doubts = join([tuple(rows(1, 2, 3)), tuple(rows(4, 2, 1))], [3, 3])
    assert (list(map(len, batch)), doubts) == ([5, 4, 4], [])


def test_a_list_that_the_step_makes_of_the_batchs_tensors_is_not_the_batchs_own():
    memory = ListMemory()
    parts = [rows(1, 2, 3), rows(4, 2, 1)]
    for part in parts:
        memory.note_batch(dict(enumerate(part)), 3)
    assert len(join(parts, [3, 3], memory)[1]) == 1


@pytest.mark.parametrize(("stacks", "warnings"), [(True, 0), (False, 1)])
def test_a_batchs_list_of_one_shape_is_certain_only_from_the_default_collation(stacks, warnings):
    memory = ListMemory(stacks)
    parts = [rows(2, 2), rows(2, 2)]
    for part in parts:
        memory.note_batch(part, 2)
    (batch, _), doubts = join(parts, [2, 2], memory)
    assert (list(map(len, batch)), len(doubts)) == ([4, 4], warnings)


@pytest.mark.parametrize(
    ("earlier", "later", "length", "warnings"), [((9, 5), (1, 3), 2, 0), ((1, 2, 3), (2, 2), 4, 1)]
)
def test_earlier_batches_settle_a_list(earlier, later, length, warnings):
    memory = ListMemory()
    join([rows(*earlier), rows(*earlier)], [3, 3], memory)
    (batch, _), doubts = join([rows(*later), rows(*later)], [2, 2], memory)
    assert (len(batch), len(doubts)) == (length, warnings)


def test_a_structure_without_such_lists_sends_only_its_tensors():
    part = Part([Piece({"fields": rows(3, 3), "pair": tuple(rows(3, 3)), "name": "train"}, [3], ListMemory())])
    assert (len(part.tensors), part.outlines) == (4, [])


@pytest.mark.parametrize(("items", "text"), [([1, 2, 3], "not this list"), ([lambda: 0] * 2, "cannot be pickled")])
def test_what_cannot_be_joined_is_refused(items, text):
    with pytest.raises(OptionsError, match=text):
        join([items, items], [2, 2])


def test_a_declared_list_is_cut_by_its_items():
    images = PerSample(rows(2, 2))
    part = BatchLayout().take({"images": images}, slice(1, 2), 2)
    assert_same_batch(part, {"images": PerSample([images[1]])})


@pytest.mark.parametrize("names", [None, PerSample(["a", "b"])])
def test_a_batch_that_is_joined_and_cut_is_freed_without_the_garbage_collector(names):
    gc.disable()
    try:
        batches, _ = join([{"x": torch.ones(2, 3), "names": names}] * 2, [2, 2])
        rows = weakref.ref(batches[0]["x"])
        BatchLayout().take(batches[0], slice(2), 4)
        del batches
        assert rows() is None
    finally:
        gc.enable()
