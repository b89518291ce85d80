"""What a model's large tensors cost in a loop, and what micro-batches do if the step writes to one."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.profiler import ProfilerActivity, profile
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.support.loops import Alone, assert_close, running, warnings_of_nnlo

#: 16 MiB, which is more than nnlo copies on trial for a small model.
SHAPE = (4096, 1024)


class Lookup(nn.Module):
    """Reads rows of a table, which `change` may write to first."""

    def __init__(self, kind, change=lambda table: None, shape=SHAPE):
        super().__init__()
        torch.manual_seed(0)
        if kind == "frozen":
            self.table = nn.Parameter(torch.randn(shape), requires_grad=False)
        else:
            self.register_buffer("table", torch.randn(shape), persistent=kind == "persistent")
        self.head = nn.Linear(shape[1], 3)
        self.change = change

    def forward(self, rows):
        self.change(self.table)
        return self.head(self.table[rows])


def batches(count=3):
    rows = torch.arange(4 * count)
    return DataLoader(TensorDataset(rows, rows % 3), 4)


def classify(model, batch):
    return F.cross_entropy(model(*batch[:-1]), batch[-1])


def train(run, model, loader, accumulates=True, after_step=lambda: None):
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.001), loader)
    for _ in run.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            if accumulates:
                run.accumulate(lambda part: classify(model, part), batch)
            else:
                run.backward(classify(model, batch))
            optimizer.step()
            after_step()


def list_passes(profiler):
    """The names of the operators that have read or written as many bytes as a table has."""
    large = [event for event in profiler.events() if event.name in ("aten::copy_", "aten::equal")]
    return [event.name for event in large if torch.Size(event.input_shapes[0]).numel() >= SHAPE[0] * SHAPE[1] // 2]


def profile_three_steps():
    """Its `step` has to be called after each step; the first is left out, since the set-up comes before it."""
    schedule = torch.profiler.schedule(wait=0, warmup=1, active=3, repeat=1)
    return profile(activities=[ProfilerActivity.CPU], record_shapes=True, schedule=schedule)


@pytest.mark.parametrize("kind", ["not persistent", "frozen"])
def test_micro_batches_neither_copy_nor_compare_a_large_constant(kind):
    with running(micro_batch=2) as run, profile_three_steps() as profiler:
        train(run, Lookup(kind), batches(5), after_step=profiler.step)
    assert list_passes(profiler) == []


def test_a_plain_loop_does_not_copy_a_buffer_that_is_not_persistent():
    with running() as run, profile_three_steps() as profiler:
        train(run, Lookup("not persistent"), batches(5), accumulates=False, after_step=profiler.step)
    assert list_passes(profiler) == []


def test_micro_batches_of_fit_neither_copy_nor_compare_a_large_constant():
    with profile_three_steps() as profiler:
        hooks = {"on_train_batch_end": lambda *_: profiler.step(), "changes_training": False}
        callback = type("Stepping", (nnlo.Callback,), hooks)()
        options = {"loss": F.cross_entropy, "micro_batch": 2, "epochs": 1, "verbose": False}
        nnlo.fit(Lookup("persistent"), batches(5), callbacks=[callback], **options)
    assert list_passes(profiler) == []


@pytest.mark.parametrize("method", ["resize_", "resize_as_"])
def test_a_large_buffer_may_grow(method):
    def grow(table):
        larger = torch.empty(len(table) + 1, SHAPE[1])
        getattr(table, method)(larger if method == "resize_as_" else larger.shape).fill_(0.5)

    plain, model = (Lookup("persistent", grow) for _ in range(2))
    train(Alone(), plain, batches(), accumulates=False)
    with running() as run:
        train(run, model, batches(), accumulates=False)
    assert_close(model.state_dict(), plain.state_dict())


def halve(table):
    table.mul_(0.5)


def halve_data(table):
    table.data.mul_(0.5)


def assign_half(table):
    table.data = 0.5 * table.data


def fill(table):
    table.data.fill_(0.5)


@pytest.mark.parametrize(
    ("kind", "change", "shape", "declared"),
    [
        ("persistent", halve_data, SHAPE, []),
        ("not persistent", halve_data, (512, 256), []),
        ("not persistent", halve_data, SHAPE, ["table"]),
        ("not persistent", fill, SHAPE, []),
        ("not persistent", halve, SHAPE, []),
        ("frozen", assign_half, SHAPE, []),
        ("frozen", halve, SHAPE, []),
        ("frozen", halve_data, SHAPE, []),
    ],
)
def test_a_large_tensor_is_changed_once_for_a_batch(kind, change, shape, declared):
    plain, model = (Lookup(kind, change, shape) for _ in range(2))
    model.changing_state = declared
    train(Alone(), plain, batches(), accumulates=False)
    with warnings_of_nnlo() as texts, running(micro_batch=2) as run:
        train(run, model, batches())
    assert_close([model.table, model.head.weight], [plain.table, plain.head.weight])
    assert not [text for text in texts if "micro_batch" in text]


@pytest.mark.parametrize("change", [halve_data, halve])
def test_a_large_tensor_without_a_copy_is_named_and_changed_once_from_the_next_batch_on(change):
    model = Lookup("frozen", change)
    model.attention = nn.MultiheadAttention(2, 1).eval()  # for whose fast path nnlo does not watch torch's calls
    values = []
    with warnings_of_nnlo() as texts, running(micro_batch=2) as run:
        train(run, model, batches(3), after_step=lambda: values.append(model.table[0, 0].item()))
    assert values[1:] == [values[0] / 2, values[0] / 4]
    assert ["changing_state" in text for text in texts if "'table'" in text] == [True]


class Distilled(nn.Module):
    """Its teacher follows the student in the third batch, which is not among those that nnlo checks."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.student = nn.Embedding(512, 256)
        self.teacher = nn.Embedding(512, 256).requires_grad_(False)

    def forward(self, rows):
        if rows[0] >= 8:
            self.teacher.weight.lerp_(self.student.weight.detach(), 0.5)
        return self.student(rows) * self.teacher(rows)


def test_a_large_teacher_may_be_updated_only_now_and_then():
    plain, model = Distilled(), Distilled()
    train(Alone(), plain, batches(), accumulates=False)
    with running(micro_batch=2) as run:
        train(run, model, batches())
    assert_close(model.state_dict(), plain.state_dict())


class FrozenEncoder(nn.Module):
    """On its fast path, the encoder gives zeros for the padding, which the sum relies on."""

    def __init__(self):
        super().__init__()
        layer = nn.TransformerEncoderLayer(8, 2, 8, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 1).requires_grad_(False).eval()
        self.head = nn.Linear(8, 3)

    def forward(self, x, padding):
        return self.head(self.encoder(x, src_key_padding_mask=padding).sum(1))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_a_frozen_transformer_keeps_its_fast_path_in_micro_batches():
    torch.manual_seed(0)
    rows = torch.arange(12)
    loader = DataLoader(TensorDataset(torch.randn(12, 5, 8), torch.arange(5) > rows[:, None] % 4, rows % 3), 4)
    plain = FrozenEncoder()
    model = copy.deepcopy(plain)
    train(Alone(), plain, loader, accumulates=False)
    with running(micro_batch=2) as run:
        train(run, model, loader)
    assert_close(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize("kind", ["not persistent", "frozen"])
@pytest.mark.parametrize("change", [halve, assign_half])
def test_a_flag_is_undone_with_the_large_tensor_that_it_guards(kind, change):
    def build():
        def change_once(table):
            if not model.is_ready:
                model.is_ready = True
                change(table)

        model = Lookup(kind, change_once)
        model.is_ready = False
        return model

    plain, model = build(), build()
    train(Alone(), plain, batches(), accumulates=False)
    with running(micro_batch=2) as run:
        train(run, model, batches())
    assert_close([model.table, model.head.weight], [plain.table, plain.head.weight])
