"""Running statistics follow every batch of every worker, as those of a plain loop do."""

import json

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.costs import Costs, Host
from nnlo.comm.virtual import VirtualWorld
from tests.support.running_statistics import (
    BATCHES,
    CHANNELS,
    ROWS,
    Norms,
    assert_same_statistics,
    feed_in_order,
    fit,
    list_order,
    make_data,
    make_equal_samples,
    noting_steps,
)

DOWNPOUR = {"mode": "downpour"}
SYNCHRONOUS = {**DOWNPOUR, "synchronous": True}
ASYNCHRONOUS = {
    "downpour": DOWNPOUR,
    "easgd": {"mode": "easgd", "sync_every": 3},
    "gem": {"mode": "gem"},
    "dana": {"mode": "dana"},
    "sync_every": {**DOWNPOUR, "sync_every": 3},
    "pipeline": {**DOWNPOUR, "pipeline": True},
    "servers": {**DOWNPOUR, "n_servers": 2},
    "compressed": {**DOWNPOUR, "compress": "topk", "compress_down": "sign"},
    "compressed_easgd": {"mode": "easgd", "compress": "topk", "sync_every": 2},
    "aggregate": {**DOWNPOUR, "aggregate": 2},
    "stale": {**DOWNPOUR, "max_staleness": 2},
}


def uneven_world(ranks, shared=False):
    """Workers that differ in speed, so that their updates are stale by different amounts."""
    costs = Costs(compute=lambda peer, samples: 1e-3 * samples * (3 + peer))
    hosts = [Host(tuple(range(ranks)), cores=ranks)] if shared else None
    return VirtualWorld(ranks, costs=costs, hosts=hosts, direct=shared)


def single(norm):
    torch.manual_seed(0)
    return nn.Sequential(norm, nn.Flatten(), nn.Linear(4 * CHANNELS, 2))


def check_in_order(make_model, world, **options):
    x, y = make_data()
    model = make_model()
    with noting_steps() as steps:
        fit(model, (x, y), world, **options)
    order = list_order(steps)
    assert order != sorted(order[:BATCHES]) + sorted(order[BATCHES:])
    assert_same_statistics(model, feed_in_order(make_model(), x, order))
    return order


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_all_layers_follow_the_batches_in_the_order_of_the_steps(name):
    order = check_in_order(Norms, uneven_world(5), **ASYNCHRONOUS[name])
    assert len(order) < 2 * BATCHES if name == "stale" else len(order) == 2 * BATCHES


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [*list(ASYNCHRONOUS.values())[:3], {**DOWNPOUR, "hogwild": True}], ids=str)
def test_workers_that_step_in_shared_memory_follow_the_batches_too(options):
    check_in_order(Norms, uneven_world(4, shared=True), **options)


def test_a_scripted_layer_follows_the_batches():
    check_in_order(lambda: torch.jit.script(single(nn.BatchNorm1d(CHANNELS))), uneven_world(4), **DOWNPOUR)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (5, {**DOWNPOUR, "aggregate": 4}),
        (7, {"lr": 0.01, "n_masters": 3}),
        (5, {"lr": 0.01, "n_servers": 2, "sync_every": 2}),
        (7, {**DOWNPOUR, "n_masters": 3}),
        (7, {"mode": "gem", "n_masters": 3}),
        (4, {"mode": "easgd", "synchronous": True, "sync_every": 2}),
        (6, SYNCHRONOUS),
        (6, {**SYNCHRONOUS, "pipeline": True}),
        (6, {"mode": "sign"}),
        (6, {"mode": "vote", "exchange": "collective"}),
        (6, {"mode": "local", "sync_every": 2}),
        (4, {"mode": "local", "sync_every": 3, "compress": "topk"}),
    ],
    ids=str,
)
def test_a_step_with_several_updates_counts_each_of_their_batches(ranks, options):
    """The batches are all the same, so that their order within a step does not matter."""
    x, y = make_data(repeats=True)
    model = Norms()
    fit(model, (x, y), uneven_world(ranks), epochs=1, **options)
    assert_same_statistics(model, feed_in_order(Norms(), x, range(BATCHES)))


@pytest.mark.parametrize(
    ("ranks", "options"),
    [(5, SYNCHRONOUS), (7, {**SYNCHRONOUS, "n_masters": 3}), (5, {"mode": "local", "sync_every": 1})],
    ids=str,
)
def test_the_batches_of_a_synchronous_step_count_alike(ranks, options):
    x, y = make_data()
    model = single(nn.BatchNorm1d(CHANNELS))
    fit(model, (x, y), VirtualWorld(ranks), epochs=1, **options)
    expected = torch.ones(CHANNELS)
    for step in x.view(-1, 4, ROWS, CHANNELS, 4):
        expected.lerp_(step.var((1, 3)).mean(0), 1 - 0.9**4)
    torch.testing.assert_close(model[0].running_var, expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"mode": "dsgt"}, {"mode": "choco", "compress": "sign", "sync_every": 2}], ids=str)
def test_the_nodes_of_a_graph_follow_the_batches_of_all(options):
    x, y = make_equal_samples()
    model = Norms()
    fit(model, (x, y), uneven_world(4), epochs=1, **options)
    assert_same_statistics(model, feed_in_order(Norms(), x, range(BATCHES)))


def test_the_mean_over_a_graph_counts_the_batches_of_all_nodes_alike():
    """The order of the batches does not matter to a plain mean, so it shows that mixing loses none of them."""
    x, y = make_data()
    model = single(nn.BatchNorm1d(CHANNELS, momentum=None))
    fit(model, (x, y), uneven_world(7), mode="dsgd", graph="cycle")
    assert model[0].num_batches_tracked == 2 * BATCHES
    torch.testing.assert_close(model[0].running_mean, x.mean((0, 2)))


def test_a_step_of_allreduce_counts_as_one_batch():
    x, y = make_data(repeats=True)
    model = single(nn.BatchNorm1d(CHANNELS))
    fit(model, (x, y), VirtualWorld(5), epochs=1, lr=0.01, mode="allreduce")
    assert_same_statistics(model, feed_in_order(single(nn.BatchNorm1d(CHANNELS)), x, range(BATCHES // 4)))


class LookAlike(nn.Module):
    """Has the attributes of BatchNorm, and is none."""

    momentum = 0.1

    def __init__(self):
        super().__init__()
        self.register_buffer("running_mean", torch.zeros(CHANNELS))
        self.register_buffer("num_batches_tracked", torch.tensor(0))

    def forward(self, x):
        self.running_mean.lerp_(x.mean((0, 2)), self.momentum)
        self.num_batches_tracked += 1
        return x


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [SYNCHRONOUS, {"mode": "local", "sync_every": 2}], ids=str)
def test_the_buffers_of_other_modules_are_averaged_beside_a_norm_as_without(options):
    data = make_data()
    layers = [LookAlike(), LookAlike()]
    for layer, norm in zip(layers, (nn.BatchNorm1d(CHANNELS), nn.Identity()), strict=True):
        fit(single(nn.Sequential(layer, norm)), data, VirtualWorld(4), **options)
    assert layers[0].num_batches_tracked == 2 * BATCHES // 3
    assert_same_statistics(*layers, tolerance=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("ranks", "options"), [(4, {"micro_batch": ROWS // 2}), (7, {"n_processes": 2})], ids=str)
def test_a_batch_that_is_computed_in_parts_counts_once(ranks, options):
    def make_model():
        instance = nn.InstanceNorm1d(CHANNELS, track_running_stats=True)
        return single(instance)

    check_in_order(make_model, uneven_world(ranks), **DOWNPOUR, **options)
    x, y = make_data()
    model = single(nn.BatchNorm1d(CHANNELS, momentum=None))
    fit(model, (x, y), uneven_world(ranks), **DOWNPOUR, **options)
    assert model[0].num_batches_tracked == 2 * BATCHES
    torch.testing.assert_close(model[0].running_mean, x.mean((0, 2)))


def test_statistics_that_the_model_sets_in_a_frozen_layer_are_taken_as_they_are():
    """If the change counted as a batch of each of the eight workers, it would overshoot."""

    class Target(nn.BatchNorm1d):
        def forward(self, x):
            self.eval().running_mean.fill_(5.0)
            return super().forward(x)

    model = single(Target(CHANNELS))
    fit(model, make_data(8), VirtualWorld(9), epochs=1, lr=0.01)
    assert model[0].running_mean.tolist() == [5.0] * CHANNELS


class ChangingMomentum(nn.BatchNorm1d):
    def forward(self, x):
        self.momentum = float(x.mean()) / 20
        return super().forward(x)


def test_a_momentum_may_change_within_an_update():
    check_in_order(lambda: single(ChangingMomentum(CHANNELS)), uneven_world(4), **DOWNPOUR, sync_every=3)


def test_a_callback_may_change_the_momentum():
    class Lower(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            self.manager.model[0].momentum = 0.01

    x, y = make_data(repeats=True)
    model = single(nn.BatchNorm1d(CHANNELS, momentum=0.05))
    fit(model, (x, y), VirtualWorld(4), lr=0.01, callbacks=[Lower()])
    expected = x.mean((0, 2)) * (1 - 0.95**BATCHES * 0.99**BATCHES)
    torch.testing.assert_close(model[0].running_mean, expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_statistics_in_half_precision_follow_the_batches(dtype):
    """They travel among the counters, unless the weights have their type."""

    class Half(nn.BatchNorm1d):
        def forward(self, x):
            return super().forward(x.bfloat16()).to(dtype)

    x, y = make_data(repeats=True)
    model = single(Half(CHANNELS, affine=False, dtype=torch.bfloat16))
    model[2].to(dtype)
    fit(model, (x, y), uneven_world(5), epochs=1, **DOWNPOUR)
    torch.testing.assert_close(model[0].running_mean.float(), x.mean((0, 2)) * (1 - 0.9**BATCHES), rtol=0.02, atol=0)


def test_an_update_that_is_not_finite_leaves_no_trace():
    x, y = make_data()
    x = x.clone()
    x[5 * ROWS] = torch.nan
    model = single(nn.BatchNorm1d(CHANNELS))
    with noting_steps() as steps:
        fit(model, (x, y), uneven_world(4), mode="easgd", sync_every=2)
    assert 5 not in list_order(steps)
    assert_same_statistics(model, feed_in_order(single(nn.BatchNorm1d(CHANNELS)), x, list_order(steps)))


@pytest.mark.parametrize("options", [{"mode": "local", "sync_every": 1}, {"mode": "sign", "exchange": "collective"}])
def test_a_worker_of_a_collective_whose_update_is_not_finite_leaves_no_trace(options):
    x, y = make_data(repeats=True)
    x = x.clone()
    x[4 * ROWS] = torch.nan
    model = single(nn.BatchNorm1d(CHANNELS))
    fit(model, (x, y), uneven_world(4), epochs=1, **options)
    assert_same_statistics(model, feed_in_order(single(nn.BatchNorm1d(CHANNELS)), x, [0] * (BATCHES - 1)))


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.parametrize("options", [DOWNPOUR, {**DOWNPOUR, "pipeline": True}, {"lr": 0.01}], ids=str)
def test_no_variance_gets_negative_on_64_workers(options):
    """The variance falls from 1 to 0, which is where adding up the workers' changes would overshoot."""
    x, y = make_data(192)
    model = single(nn.BatchNorm1d(CHANNELS, momentum=0.3))
    seen = []

    class Look(nnlo.Callback):
        def on_test_end(self, logs):
            seen.append(self.manager.model[0].running_var.min().item())

    options = {"val_data": (x[:ROWS], y[:ROWS]), "validate_every": 16, "callbacks": [Look()], **options}
    fit(model, (torch.ones_like(x), y), uneven_world(65), epochs=1, **options)
    assert len(seen) >= 3
    assert 0 <= min(seen) < 1e-12


def test_the_model_scores_in_eval_mode_as_with_fresh_statistics():
    x, y = make_data(200)
    model = single(nn.BatchNorm1d(CHANNELS, momentum=0.05))
    x = x + torch.tensor([20.0, 0.0, 0.0])[:, None]
    fit(model, (x, y), uneven_world(9), epochs=1, optimizer="adam", lr=0.01, **DOWNPOUR)
    score = (model.eval()(x).argmax(1) == y).float().mean()
    torch.optim.swa_utils.update_bn(x.split(ROWS), model)
    fresh = (model.eval()(x).argmax(1) == y).float().mean()
    assert fresh > 0.9
    assert score > fresh - 0.02


def test_a_resumed_run_goes_on_with_the_statistics(tmp_path):
    x, y = make_data()
    options = {"checkpoint": tmp_path, "restore": "auto", "pipeline": True, **DOWNPOUR}
    with noting_steps() as steps:
        fit(Norms(), (x, y), uneven_world(4), epochs=1, **options)
        model = Norms()
        fit(model, (x, y), uneven_world(4), epochs=2, **options)
    assert_same_statistics(model, feed_in_order(Norms(), x, list_order(steps)))


def test_a_record_replays_with_the_statistics(tmp_path):
    record = tmp_path / "order"
    models = [single(nn.BatchNorm1d(CHANNELS)) for _ in range(2)]
    fit(models[0], make_data(), uneven_world(4), record=record, **DOWNPOUR)
    fit(models[1], make_data(), VirtualWorld(4), replay=record, **DOWNPOUR)
    assert json.loads(record.read_bytes().partition(b"\n")[0])["follows_batches"]
    assert models[1][0].num_batches_tracked == 2 * BATCHES
    assert_same_statistics(*models, tolerance=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["downpour", "easgd", "gem", "pipeline"])
def test_keras_layers_follow_the_batches(name):
    keras = pytest.importorskip("keras")

    def build():
        norm = keras.layers.BatchNormalization
        shared = norm(axis=1, momentum=0.95)
        inputs = keras.Input((CHANNELS, 4))
        layers = [norm(axis=1), keras.Sequential([norm(momentum=0.8)]), norm(trainable=False)]
        total = keras.layers.add([shared(inputs), shared(2 * inputs), *(layer(inputs) for layer in layers)])
        model = keras.Model(inputs, keras.layers.Dense(2, "softmax")(keras.layers.Flatten()(total)))
        model.compile("adam", "sparse_categorical_crossentropy")
        return model

    x, y = make_data()
    model = build()
    with noting_steps() as steps:
        fit(model, (x, y), uneven_world(4), **ASYNCHRONOUS[name])
    plain = build()
    for number in list_order(steps):
        plain(x[number * ROWS : (number + 1) * ROWS], training=True)
    for found, expected in zip(model.non_trainable_weights, plain.non_trainable_weights, strict=True):
        if found.name.startswith("moving"):
            np.testing.assert_allclose(found.numpy(), expected.numpy(), rtol=2e-5, atol=2e-5)


def test_keras_layers_with_renorm_follow_the_batches_in_a_model_that_is_not_built():
    keras = pytest.importorskip("keras")

    def build():
        norm = keras.layers.BatchNormalization(axis=1, momentum=0.95, renorm=True, renorm_momentum=0.9)
        model = keras.Sequential([norm, keras.layers.Flatten(), keras.layers.Dense(2, "softmax")])
        model.compile("adam", "sparse_categorical_crossentropy")
        return model

    x, y = make_data(repeats=True)
    model = build()
    fit(model, (x, y), VirtualWorld(4), epochs=1)
    plain = build()
    for batch in x.split(ROWS):
        plain(batch, training=True)
    for found, expected in zip(model.non_trainable_weights, plain.non_trainable_weights, strict=True):
        tolerance = 0.05 if found.name == "moving_variance" else 2e-5  # workers derive it from the deviation
        np.testing.assert_allclose(found.numpy(), expected.numpy(), rtol=tolerance)
