"""The default group that nnlo starts on GPUs, for which gloo stands here: metrics ignore it, and other uses warn."""

from __future__ import annotations

import copy
import pickle

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import nnlo
from nnlo.errors import OptionsError
from nnlo.logs import WARNED_ONCE
from tests.mpi.bodies import bodies_test
from tests.support.loops import running, warnings_of_nnlo

pytestmark = pytest.mark.slow  # the quick tier has no extras
test = bodies_test(ranks=(3,), seconds=60, sampled=True)  # torchmetrics imports transformers

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :1]
GROUP = {"split_batches": True, "collective_backend": "torch", "verbose": False}
TEAM = {"mode": "downpour", "n_processes": 2, "team_backend": "gloo", "verbose": False}


def list_group_warnings(comm, texts):
    """The warnings of all ranks that are about the group."""
    WARNED_ONCE.clear()
    return [text for own in comm.allgather(texts) for text in own if "torch.distributed" in text]


def make_counting_model():
    """A model with a metric that counts the rows of validation steps."""
    import torchmetrics

    model = nn.Linear(4, 1)
    model.rows = torchmetrics.SumMetric()
    return model


def count_rows(model, batch):
    model.rows.update(torch.ones(len(batch[0])))
    return {"loss": model(batch[0]).square().mean(), "rows": model.rows.compute()}


class MetricReader(nnlo.Callback):
    """Computes the model's metric, a copy of it, a metric of `metrics=` and its own one."""

    def __init__(self, given):
        import torchmetrics

        self.own = torchmetrics.SumMetric(dist_sync_on_step=True)
        self.given = [given]
        self.results = []

    def on_epoch_end(self, epoch, logs):
        rows = self.manager.model.rows
        self.copies = [copy.deepcopy(rows), pickle.dumps(rows)]
        self.given[0].update(Y, Y + 2)
        values = [rows.compute(), self.copies[0].compute(), self.given[0].compute(), self.own(5.0)]
        self.results.append([float(value) for value in values])
        rows.reset()


def body_torchmetrics_of_fit_score_as_without_a_group(comm):
    import torchmetrics

    model = make_counting_model()
    given = torchmetrics.MeanAbsoluteError()
    reader = MetricReader(given)
    original = given.distributed_available_fn

    def validation_step(model, batch):
        return {**count_rows(model, batch), "output": model(batch[0]), "labels": batch[1]}

    options = {"loss": "mse", "metrics": [given], "callbacks": [reader], "batch": 6, "epochs": 2}
    with warnings_of_nnlo() as texts:
        nnlo.fit(model, (X, Y), (X, Y), validation_step=validation_step, **options, **GROUP)
    assert not list_group_warnings(comm, texts)
    assert all(metric.distributed_available_fn is original for metric in (model.rows, given, reader.own))
    if comm.rank == 0:
        assert reader.results == [pytest.approx([12, 12, 2, 5])] * 2
        assert b"nnlo" not in reader.copies[1]
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        is_distributed = reader.copies[0].distributed_available_fn()
        dist.destroy_process_group()
        assert is_distributed


def train_loop(run, model, after_pass):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model, optimizer, loader = run.prepare(model, optimizer, DataLoader(X, 6))
    for _ in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(model(batch).square().mean())
            optimizer.step()
        after_pass()


@pytest.mark.parametrize(("syncs", "is_asked_for"), [(True, False), (False, False), (True, True)])
def body_a_loop_that_uses_the_group_unasked_is_warned_once(comm, syncs, is_asked_for):
    import torchmetrics

    from nnlo.loop.distributed.process_group import end_process_group

    model = nn.Linear(4, 1)
    model.ranks = torchmetrics.SumMetric(sync_on_compute=syncs)
    counts = []

    def count_ranks():
        model.ranks.update(1.0)
        counts.append(int(model.ranks.compute()))
        model.ranks.reset()

    with warnings_of_nnlo() as texts, running(comm, process_group=is_asked_for, **GROUP) as run:
        train_loop(run, model, count_ranks)
    end_process_group()
    assert counts == [comm.size if syncs else 1] * 2
    warnings = list_group_warnings(comm, texts)
    assert len(warnings) == (syncs and not is_asked_for)
    for text in warnings:
        assert all(fix in text for fix in ("sync_on_compute=False", "process_group=True", "--collective-backend mpi"))


def body_evaluate_and_predict_within_a_loop_keep_the_models_metric_local(comm):
    model = make_counting_model()

    def predict_step(model, batch):
        model.rows.reset()
        return count_rows(model, [batch])["rows"].expand(len(batch))

    def score():
        model.rows.reset()
        nnlo.evaluate(model, (X, Y), step=count_rows, batch=12)
        counts = nnlo.predict(model, X, step=predict_step, batch=12, verbose=False)
        assert counts is None or counts.tolist() == [12] * 12

    with warnings_of_nnlo() as texts, running(comm, **GROUP) as run:
        train_loop(run, model, score)
    assert not list_group_warnings(comm, texts)


@pytest.mark.parametrize(("kind", "uses_group"), [("workers", True), ("team", True), ("team", False)])
def body_a_step_of_fit_that_uses_the_group_is_warned_once(comm, kind, uses_group):
    def step(model, batch):
        if uses_group and dist.is_initialized():
            dist.all_reduce(torch.ones(1))
        return model(batch).square().mean()

    with warnings_of_nnlo() as texts:
        nnlo.fit(nn.Linear(4, 1), X, step=step, batch=6, epochs=1, **(TEAM if kind == "team" else GROUP))
    flag = "--team-backend mpi" if kind == "team" else "--collective-backend mpi"
    assert [flag in text for text in list_group_warnings(comm, texts)] == [True] * uses_group


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_own_group", [False, True])
def body_keras_validates_and_runs_callbacks_on_one_rank(comm, has_own_group):
    from nnlo.loop.distributed.process_group import end_process_group
    from tests.support.keras_models import Batches, keras

    registered = []

    class Base(keras.Sequential):
        def __init_subclass__(cls):
            registered.append(cls)

        def get_metrics_result(self):
            return {**super().get_metrics_result(), "mine": 6.0}

    class Model(Base):
        def get_metrics_result(self):
            results = super(type(self), self).get_metrics_result()
            return {**results, "mine": results["mine"] + 1}

    class Scorer(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs):
            scores = self.model.evaluate(x, y, verbose=0, return_dict=True)
            logs["again"] = scores["mae"]
            logs["mine"] = scores["mine"]
            logs["predicted"] = np.abs(self.model.predict(x, verbose=0) - y).mean()

    x = np.tile(X.numpy(), (2, 1))
    y = x[:, :1]
    model = Model([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse", metrics=["mae"])
    options = GROUP
    if has_own_group:
        with running(comm, process_group=True, split_batches=True) as run:  # whose group outlives it
            train_loop(run, nn.Linear(4, 1), lambda: None)
        options = {**GROUP, "collective_backend": "mpi"}
    try:
        with warnings_of_nnlo() as texts:
            history = nnlo.fit(model, (x, y), Batches((x, y)), batch=12, epochs=1, callbacks=[Scorer()], **options)
    finally:
        end_process_group()
    assert not list_group_warnings(comm, texts)
    assert registered == [Model]
    assert (type(model), model.ddp_model, "get_metrics_result" in vars(model)) == (Model, None, False)
    error = np.abs(model.predict(x, verbose=0) - y).mean()
    entry = history["epochs"][0]
    assert [entry[name] for name in ("val_mae", "again", "predicted", "mine")] == pytest.approx([error] * 3 + [7], 1e-5)


class StreamByRank(IterableDataset):
    def __iter__(self):
        rank = dist.get_rank() if dist.is_initialized() else 0
        return zip(X[rank::3], Y[rank::3], strict=True)


def body_a_refusal_leaves_no_group_of_the_workers_open(comm):
    with pytest.raises(OptionsError, match="validation stream shards itself"):
        nnlo.fit(nn.Linear(4, 1), (X, Y), StreamByRank(), loss="mse", batch=6, **GROUP)
    assert not dist.is_initialized()


def body_a_refusal_leaves_no_group_of_a_team_open(comm):
    with pytest.raises(OptionsError, match="absent"):
        nnlo.fit(nn.Linear(4, 1), (X, Y), (X, Y), loss="mse", batch=6, early_stopping="val_absent,~<,2", **TEAM)
    assert not dist.is_initialized()
