"""Under the check, all floats are float64, and the parts of a batch get the random numbers of one process."""

import io
import random
import warnings
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

from nnlo.check import draws as draws_module
from nnlo.check.calls import FunctionCall
from nnlo.check.draws import Draws
from nnlo.check.mode import CheckMode
from nnlo.check.reading import OwnErrors, PartWatcher, SharedLog
from nnlo.check.record import DrawKind
from nnlo.data.batches.kept_samples import SampleCounter
from nnlo.data.datasets.reading import PartKeys, Reading
from nnlo.observer import Observer
from nnlo.runtime.rng import isolated_rng

pytestmark = pytest.mark.slow  # a dispatch mode imports torch's compiler
SAMPLES = 12
PARTS = (slice(0, 7), slice(7, 12))
WHOLE = slice(0, SAMPLES)


@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.ones(2).float(),
        lambda: torch.ones(2).half(),
        lambda: torch.zeros(2, dtype=torch.float32),
        lambda: torch.tensor([1.0], dtype=torch.float32),
        lambda: torch.from_numpy(np.ones(2, np.float32)),
        lambda: torch.FloatTensor([1.0]),
        lambda: torch.autocast("cpu")(torch.mm)(torch.ones(2, 2), torch.ones(2, 2)),
    ],
)
def test_floats_are_float64(make):
    with CheckMode():
        assert make().dtype is torch.float64


def test_a_file_of_float32_keeps_its_values():
    file = io.BytesIO()
    torch.save(torch.tensor([0.5, 3.0]), file)
    file.seek(0)
    with CheckMode():
        product = torch.load(file) @ torch.ones(2)
    assert (product.item(), product.dtype) == (3.5, torch.float64)


def test_a_forward_pass_that_is_repeated_within_the_backward_pass_is_in_float64():
    x = torch.tensor([1 / 3], dtype=torch.float64, requires_grad=True)
    with CheckMode():
        checkpoint(lambda x: x.float().square(), x, use_reentrant=False).backward()
    assert x.grad.item() == 2 / 3


def draw(function, rows, expected=None, seed=None):
    """The result on a worker with these rows, whose numbers follow from its first row or from `seed`; and its draws."""
    draws = Draws(expected)
    draws.parts.append((rows, SAMPLES))
    x = torch.linspace(0.1, 0.9, SAMPLES * 3, dtype=torch.float64).view(SAMPLES, 3)[rows]
    with isolated_rng(rows.start if seed is None else seed), CheckMode(), Draws.use(draws):
        return function(x), draws


def draw_on_all(function, seed=None):
    """The result in one process, those of the parts, and the kinds of the second part's draws."""
    whole, alone = draw(function, WHOLE, seed=seed)
    parts = [draw(function, rows, alone.made, seed) for rows in PARTS]
    return whole, [part for part, _ in parts], [one.kind for line in parts[1][1].made.values() for one in line]


def call(method, *args, **kwargs):
    """A draw of NumPy or Python, as the check's wrappers make it."""
    return torch.as_tensor(Draws.current().draw(FunctionCall(method, (args, kwargs))))


@pytest.mark.parametrize(
    "function",
    [
        torch.randn_like,
        torch.bernoulli,
        lambda x: torch.rand(len(x)),
        lambda x: torch.randint(1000, (len(x),)),
        lambda x: torch.empty_like(x).bernoulli_(0.5),
        lambda x: torch.multinomial(x, 1),
        lambda x: torch.normal(x, 1.0),
        lambda x: torch.randn(len(x), 2, generator=torch.Generator().manual_seed(len(x))),
        lambda x: torch.randn(4, len(x)).T,
        lambda x: call(np.random.rand, *x.shape),
        lambda x: call(np.random.normal, 0, 1, tuple(x.shape)),
        lambda x: call(np.random.randint, 1000, size=len(x)),
        lambda x: call(random.choices, range(1000), k=len(x)),
    ],
)
def test_a_part_gets_its_rows_of_real_random_numbers(function):
    whole, parts, kinds = draw_on_all(function)
    assert torch.equal(torch.cat(parts), whole)
    assert len(whole.unique(dim=0)) > 1
    assert kinds == [DrawKind.ROWS]


DRAWS_FOR_THE_BATCH = [
    lambda _: torch.randint(1000, ()),
    lambda _: torch.rand(5),  # as many as the second part has rows
    lambda _: torch.rand(SAMPLES),
    lambda _: torch.randint(1000, (64,)),
    lambda _: torch.empty(64).bernoulli_(0.5),
    lambda _: torch.randperm(SAMPLES),
    lambda _: call(np.random.beta, 2, 2),
    lambda _: call(np.random.rand, 5),
    lambda _: call(random.random),
]


@pytest.mark.parametrize("function", DRAWS_FOR_THE_BATCH)
def test_a_draw_for_the_whole_batch_differs_between_the_workers(function):
    whole, (first, second), kinds = draw_on_all(function)
    assert torch.equal(first, whole)
    assert not torch.equal(second, whole)
    assert kinds == [DrawKind.OWN]


@pytest.mark.parametrize("function", DRAWS_FOR_THE_BATCH)
def test_a_draw_from_the_same_numbers_is_alike(function):
    whole, parts, kinds = draw_on_all(function, seed=1)
    assert all(torch.equal(part, whole) for part in parts)
    assert kinds == [DrawKind.ALIKE]


def test_a_rare_decision_is_taken_at_once():
    _, (_, second), _ = draw_on_all(lambda _: torch.stack([torch.rand(()) for _ in range(2)]))
    assert second.min() < 0.03 and second.max() > 0.97


@pytest.mark.parametrize("make_noise", [torch.rand_like, lambda _: torch.rand(())])
def test_a_draw_that_is_repeated_from_the_same_state_has_the_same_numbers(make_noise):
    def draw_twice(x):
        results = []
        for _ in range(2):
            with torch.random.fork_rng([]):
                results.append(make_noise(x))
        return results

    _, parts, kinds = draw_on_all(draw_twice)
    assert torch.equal(*parts[1])
    assert len(kinds) == 1


def test_noise_of_the_parts_moves_shared_numbers_apart(monkeypatch):
    monkeypatch.setattr(draws_module.Draws, "_find_source", lambda *_: draws_module.Source.SCRIPT)
    *_, kinds = draw_on_all(lambda x: (torch.rand_like(x), torch.rand(())), seed=1)
    assert kinds == [DrawKind.ROWS, DrawKind.OWN]


def test_dropout_keeps_everything():
    kept, draws = draw(lambda x: F.dropout(x, 0.5) / x, PARTS[0])
    assert (kept.unique().tolist(), draws.disabled) == ([2.0], {"dropout"})


def test_the_kernel_of_a_gpus_dropout_is_not_run_for_training():
    calls = []

    def kernel(x, p, train):
        calls.append(train)
        return x.clone(), torch.ones_like(x, dtype=torch.bool)

    with torch.library._scoped_library("aten", "IMPL") as kernels, warnings.catch_warnings(action="ignore"):
        kernels.impl("native_dropout", kernel, "CPU")
        draw(lambda x: torch.native_dropout(x, 0.5, True), WHOLE)
    assert calls == [False]


def list_random_operators():
    """torch's operators with the tag of random ones, except the kernels of layers, whose noise is their dropout."""
    for name in sorted(torch._C._dispatch_get_all_op_names()):
        space, _, rest = name.partition("::")
        if space != "aten" or torch._C._dispatch_has_kernel_for_dispatch_key(name, "CompositeImplicitAutograd"):
            continue  # which never reach a dispatch mode
        packet, _, overload = rest.partition(".")
        operator = getattr(getattr(torch.ops.aten, packet), overload or "default")
        is_of_layer = any(word in str(operator._schema) for word in ("dropout", "_nested_"))
        if torch.Tag.nondeterministic_seeded in operator.tags and not is_of_layer:
            yield operator


def call_operator(operator, x):
    """Call a random operator for numbers of the shape of `x`, which holds probabilities."""
    numbers = {"p": 0.5, "mean": 0.5, "std": 2.0, "low": 0, "from": 0, "high": 9, "to": 9, "n": len(x)}
    numbers |= {"size": list(x.shape), "num_samples": 2, "generator": None, "lower": 0.1, "upper": 0.3}
    values, keywords = [], {}
    is_rrelu = "rrelu" in operator.__name__
    for argument in operator._schema.arguments:
        if argument.has_default_value() and not (is_rrelu and argument.name != "generator"):
            continue
        if str(argument.type) != "Tensor":
            value = argument.name == "training" or numbers[argument.name]
        elif argument.name == "high":
            value = torch.tensor(9)
        elif argument.is_out:
            value = x.new_empty(0, dtype=torch.int64 if "multinomial" in operator.__name__ else x.dtype)
            value = value.resize_(x.shape) if "multinomial" not in operator.__name__ else value
        else:
            value = (9 * x).ceil() if argument.name == "count" else -x if is_rrelu else x.clone()
        if argument.kwarg_only:
            keywords[argument.name] = value
        else:
            values.append(value)
    result = operator(*values, **keywords)
    return result[0] if isinstance(result, tuple) else result


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_rows", [True, False])
def test_the_noise_of_every_random_operator_is_aligned(has_rows):
    aligned, others = set(), set()
    for operator in list_random_operators():
        whole, parts, _ = draw_on_all(
            lambda x, op=operator: call_operator(op, x if has_rows else x.repeat_interleave(5, 0))
        )
        if whole.is_floating_point() or has_rows:
            (aligned if torch.equal(torch.cat(parts), whole) else others).add(operator.overloadpacket.__name__)
    assert others == {"randperm"}
    assert {"normal", "poisson", "cauchy_", "_sample_dirichlet", "rrelu_with_noise"} <= aligned


def test_constant_noise_keeps_the_mean_and_the_deviation_of_each_element():
    scaled, _ = draw(lambda x: (torch.normal(x.flatten(), 2 * x.flatten()) - x.flatten()) / x.flatten(), WHOLE)
    assert scaled.std() < 1e-12 < scaled.mean().abs()


def test_an_rrelu_has_the_gradient_of_its_mean_slope():
    x = torch.tensor([-1.0, 1.0], dtype=torch.float64, requires_grad=True)
    _, draws = draw(lambda _: F.rrelu(x, 0.25, 0.75, training=True).sum().backward(), WHOLE)
    assert (x.grad.tolist(), draws.disabled) == ([0.5, 1.0], {"the random slopes of RReLU"})


def test_noise_without_a_row_for_each_sample_is_constant():
    whole, parts, kinds = draw_on_all(lambda x: torch.randn(2 * len(x)))
    assert len(torch.cat([whole, *parts]).unique()) == 1
    assert kinds == [DrawKind.CONSTANT]


@pytest.mark.parametrize(
    ("function", "kind"),
    [
        (lambda x: torch.randint(9, (2 * len(x),)), DrawKind.UNALIGNED),
        (lambda x: torch.randperm(len(x)), DrawKind.PERMUTATION),
        (lambda x: call(np.random.permutation, len(x)), DrawKind.PERMUTATION),
    ],
)
def test_other_draws_of_a_part_are_not_aligned(function, kind):
    assert draw_on_all(function)[2] == [kind]


def test_the_noise_of_a_collate_fn_is_aligned_and_the_samples_are_logged_by_row(monkeypatch):
    def get_samples(keys):
        return [torch.tensor([key, random.random(), np.random.rand(), torch.rand(())]) for key in keys]

    def collate(samples):
        batch = default_collate(samples)
        return batch + torch.randn_like(batch)

    def read(rows, expected=None):
        log = SharedLog()
        watch = partial(PartWatcher, scope="batch 5", draws=Draws(expected), log=log, errors=OwnErrors())
        observer = SimpleNamespace(watch_reading=watch)
        monkeypatch.setattr(Observer, "current", observer)
        keys = PartKeys(np.arange(SAMPLES), rows, Reading(True, True, False, False, keeps_whole=True), seed=5)
        with CheckMode():
            return keys.read(None, get_samples, collate, SampleCounter()), *log.read().values()

    whole, randomness = read(WHOLE)
    batches, (first, second) = zip(*(read(rows, randomness.draws) for rows in PARTS), strict=True)
    assert torch.equal(torch.cat(batches), whole)
    assert list(randomness.samples) == list(range(SAMPLES)) and first.samples | second.samples == randomness.samples
