"""Load hooks either change no tensor, and keep their effect, or leave no trace."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.tensors.loading.hooks import run_load_hooks
from tests.support import load_hooks as models
from tests.support.loops import Alone, assert_close, assert_same, batches, classify, dataset, plain_sgd, running

WAYS = ["fit", "loop"]
HOOKED = [
    models.Plain,
    models.Rounding,
    models.Converting,
    models.Assigning,
    models.Counting,
    models.Rebuilding,
    models.Freezing,
    models.Deploying,
    models.Forgetting,
    models.Averaging,
    models.calibrated,
    *(pytest.param(partial(models.Recurrent, layer), id=layer.__name__) for layer in (nn.LSTM, nn.GRU, nn.RNN)),
]
CHANGES = {
    "weight": lambda model: model[0].weight.data.mul_(2),
    "buffer": lambda model: model.shift.add_(1),
    "dtype": lambda model: model.double(),
    "dtype_of_cache": lambda model: setattr(model, "cache", model.cache.half()),
    "module": lambda model: model.__setitem__(1, nn.ReLU()),
    "parameter": lambda model: model.register_parameter("gain", nn.Parameter(torch.ones(3))),
}


def loop(run, model, epochs):
    model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(15))
    for _ in run.epochs(epochs):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(classify(model, batch))
            optimizer.step()


def train(way, model, epochs, **options):
    """The tensors of the trained model."""
    options |= {"split_batches": True, "verbose": False}
    if way == "fit":
        nnlo.fit(
            model,
            DataLoader(TensorDataset(*dataset(45).tensors[:2]), 15),
            optimizer=plain_sgd(model),
            epochs=epochs,
            **options,
        )
    else:
        with running(**options) as run:
            loop(run, model, epochs)
    return {name: tensor.cpu() for name, tensor in (*model.named_parameters(), *model.named_buffers())}


@pytest.fixture
def saved(tmp_path):
    return {"checkpoint": tmp_path / "saved", "restore": "auto"}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("steps", [2, 100], ids=["learning", "estimating"])
def test_a_quantiser_goes_on_in_the_phase_that_torch_would_load(way, steps, saved):
    """`fit` saves its count of steps too, and so goes on as if it had not stopped."""
    first = models.quantised(steps)
    loop(Alone(), first, 1)
    expected = first
    if way == "loop":
        expected = models.quantised(steps)
        expected.load_state_dict(first.state_dict())
    loop(Alone(), expected, 1)
    train(way, models.quantised(steps), 1, **saved)
    resumed = models.quantised(steps)
    train(way, resumed, 2, **saved)
    assert_close(resumed.state_dict(), expected.state_dict())


@pytest.mark.parametrize("way", WAYS)
def test_another_module_goes_on_estimating(way, saved):
    train(way, models.calibrated(100), 1, **saved)
    assert_same(train(way, models.calibrated(100), 2, **saved), train(way, models.calibrated(100), 2))


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("build", [models.Flagging, models.FlaggingCounter])
@pytest.mark.parametrize("hook", ["pre", "post"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_hook_that_changes_a_tensor_leaves_no_trace_in_a_resume(way, build, hook, change, saved):
    build = partial(build, CHANGES[change], hook)
    train(way, build(), 1, **saved)
    assert_same(train(way, build(), 2, **saved), train(way, build(), 2))


@pytest.mark.parametrize("change", CHANGES)
def test_a_hook_that_changes_a_tensor_leaves_no_trace_in_the_best_weights(change):
    model = models.Flagging(CHANGES[change])
    best = train("fit", model, 1, val_data=dataset(45).tensors[:2], restore_best_weights=True)
    assert_same(best, train("fit", models.Flagging(CHANGES[change]), 1))
    assert model.count_flags() == 0


@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr])
@pytest.mark.parametrize(
    "change",
    [lambda edges: edges.mul_(2), lambda edges: edges.values().mul_(2), lambda edges: edges.copy_(edges * 2)],
    ids=["multiplied", "values", "copied"],
)
@pytest.mark.filterwarnings("ignore:Sparse CSR tensor support")
def test_a_hook_that_writes_to_a_sparse_buffer_leaves_no_trace(layout, change):
    def hook(module, _):
        change(module.edges)
        module.is_loaded = True

    model = nn.Linear(2, 2)
    edges = torch.eye(2).to_sparse(layout=layout)
    model.register_buffer("edges", edges)
    model.register_load_state_dict_post_hook(hook)
    run_load_hooks(model)
    assert model.edges is edges and torch.equal(edges.to_dense(), torch.eye(2))
    assert not hasattr(model, "is_loaded")


@pytest.mark.slow
def test_a_metric_that_loads_its_state_is_no_change(saved):
    from torchmetrics import MeanMetric

    for epochs in (1, 2):
        model = models.Flagging(lambda model: None)
        model[0].metric = MeanMetric()
        model[0].metric.persistent(True)
        train("fit", model, epochs, **saved)
    assert model.count_flags() == 4


@pytest.mark.parametrize("way", WAYS)
def test_a_hook_that_changes_no_tensor_keeps_its_flags(way, saved):
    for epochs in (1, 2):
        model = models.Flagging(lambda model: setattr(model, "shift", model.shift.clone()))
        train(way, model, epochs, **saved)
    assert model.count_flags() == 4


@pytest.mark.sampled(4)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("build", HOOKED)
def test_hooks_leave_a_resume_exact(way, build, saved, caplog):
    train(way, build(), 1, **saved)
    assert_same(train(way, build(), 2, **saved), train(way, build(), 2))
    assert not caplog.text


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("epochs", [1, 2], ids=["finished", "extended"])
def test_a_hook_sees_the_saved_weights_once_and_its_cache_stays(way, epochs, saved, caplog):
    weights = train(way, models.Noting(), 1, **saved)["0.weight_orig"]
    model = models.Noting()
    assert torch.equal(train(way, model, epochs, **saved)["cache"], weights)
    assert model.loaded == [weights.tolist()]
    assert epochs == 2 or model.is_pruned_weight_current()
    assert "has changed" not in caplog.text


def test_a_prepared_module_that_is_not_trained_runs_its_hooks(saved):
    for epochs in (1, 2):
        teacher = models.Noting().requires_grad_(False)
        with running(**saved) as run:
            run.prepare(teacher)
            loop(run, nn.Linear(6, 3), epochs)
    assert teacher.loaded[-1] == teacher[0].weight_orig.tolist()


def test_the_best_weights_keep_a_changing_buffer_that_a_hook_drops(saved):
    expected = train("fit", models.Forgetting(), 1)
    options = {"val_data": dataset(45).tensors[:2], "restore_best_weights": True, **saved}
    assert_same(train("fit", models.Forgetting(), 1, **options), expected)
    assert_same(train("fit", models.Forgetting(), 1, **options), expected)  # opens the finished run


def test_a_load_that_fails_is_logged_and_the_run_resumes(saved, caplog):
    class Refusing(models.Plain):
        def load_state_dict(self, state):
            self[0].bias.data.zero_()
            raise NotImplementedError("only for another format")

    caplog.set_level("INFO", "nnlo")
    train("fit", Refusing(), 1, **saved)
    assert_same(train("fit", Refusing(), 2, **saved), train("fit", Refusing(), 2))
    assert "load_state_dict() has failed (NotImplementedError: only for another format)" in caplog.text
    assert "WARNING" not in caplog.text


def test_run_load_refreshes_a_pruned_weight(tmp_path):
    trained = models.Noting()
    loop(Alone(), trained, 1)
    prune.l1_unstructured(trained[0], "weight", 0.5)
    torch.save(trained.state_dict(), tmp_path / "weights.pt")
    model = models.Noting()
    with running() as run:
        run.load(model, tmp_path / "weights.pt")
    assert torch.equal(model[0].weight, trained[0].weight)
    assert len(model.loaded) == 1


def prune_in_second_epoch(run, epochs):
    """Returns the model, and the `weight` by which it was pruned."""
    model = models.Noting()
    model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(15))
    scores = None
    for epoch in run.epochs(epochs):
        if epoch == 1:
            scores = model[0].weight.detach().cpu().clone()
            prune.l1_unstructured(model[0], "weight", 0.5)
        for batch in loader:
            optimizer.zero_grad()
            run.backward(classify(model, batch))
            optimizer.step()
    return model, scores


@pytest.mark.parametrize("earlier_epochs", [0, 1], ids=["unbroken", "resumed"])
def test_a_loop_prunes_by_the_weights_of_plain_torch(earlier_epochs, saved):
    plain, expected = prune_in_second_epoch(Alone(), 2)
    if earlier_epochs:
        with running(**saved) as run:
            prune_in_second_epoch(run, earlier_epochs)
    with running(**saved) as run:
        model, scores = prune_in_second_epoch(run, 2)
    torch.testing.assert_close(scores, expected)
    assert_close(model.state_dict(), plain.state_dict())


def test_a_finished_loop_opens_with_current_pruned_weights(saved):
    train("loop", models.Noting(), 1, **saved)
    model = models.Noting()
    train("loop", model, 1, **saved)
    assert model.is_pruned_weight_current()
