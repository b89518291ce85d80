"""`nnlo.evaluate` on real ranks, against plain torch with scikit-learn."""

import copy
from collections import namedtuple
from unittest.mock import patch

import h5py
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import accuracy_score, f1_score, roc_auc_score
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.errors import OptionsError
from nnlo.model import WholeSetMetric
from nnlo.validation import rounds
from tests.mpi.bodies import bodies_test
from tests.support import worsening
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(1, 3), seconds=120, others=())

X = torch.randn(601, 5, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 1] * X[:, 2] > 0).long()
METRICS = {"acc": "acc", "auc": "auc", "score": f1_score}


def build(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 2))


def score_plainly(rows=None):
    y = Y[:rows]
    logits = build().eval()(X[:rows]).detach()
    scores = {"loss": F.cross_entropy(logits, y).item(), "acc": accuracy_score(y, logits.argmax(1))}
    scores |= {"auc": roc_auc_score(y, logits.softmax(1)[:, 1]), "score": f1_score(y, logits.argmax(1))}
    return pytest.approx(scores, abs=1e-5)


class Unseeded(IterableDataset):
    """Has another order on each rank."""

    def __iter__(self):
        return ((X[row], Y[row]) for row in np.random.default_rng().permutation(len(X)))


FORMS = {
    "arrays": lambda: (X.numpy(), Y.numpy()),
    "shuffled loader": lambda: DataLoader(TensorDataset(X, Y), 32, shuffle=True),
    "batch sampler": lambda: DataLoader(TensorDataset(X, Y), batch_sampler=np.array_split(np.arange(len(X)), 12)),
    "stream": lambda: DataLoader(Unseeded(), 32),
}


@pytest.mark.sampled(7)
@pytest.mark.parametrize("micro_batch", [None, 7])
@pytest.mark.parametrize("form", FORMS)
def body_all_ranks_share_the_work_and_get_the_scores_of_one_process(comm, form, micro_batch):
    model = build(seed=comm.rank)
    rows = []
    model.register_forward_hook(lambda _, inputs, output: rows.append(len(output)))
    with patch.object(rounds, "KEPT_BYTES", 1000):
        scores = nnlo.evaluate(model, FORMS[form](), metrics=METRICS, micro_batch=micro_batch, comm=comm)
    assert scores == score_plainly()
    assert 0.7 < sum(rows) * comm.size / len(X) < 1.3


def body_files(comm):
    with shared_folder(comm) as folder:
        for number, rows in enumerate((slice(100), slice(100, None)) if comm.rank == 0 else ()):
            with h5py.File(folder / f"{number}.h5", "w") as file:
                file.update(features=X[rows], labels=Y[rows])
        comm.Barrier()
        assert nnlo.evaluate(build(), str(folder / "*.h5"), metrics=METRICS, comm=comm) == score_plainly()


def body_more_ranks_than_batches(comm):
    assert nnlo.evaluate(build(), (X[:20], Y[:20]), metrics=METRICS, comm=comm) == score_plainly(20)


def body_a_metric_gets_the_samples_in_their_order(comm):
    in_order = WholeSetMetric(lambda output, labels: float(torch.equal(labels, Y)))
    assert nnlo.evaluate(build(), (X, Y), metrics={"in_order": in_order}, batch=16, comm=comm)["in_order"] == 1


def body_a_metric_function_gives_its_value_for_the_whole_set(comm):
    metrics = {"spread": lambda output, labels: output.std(), "count": lambda output, labels: labels.sum()}
    scores = nnlo.evaluate(build(), (X, Y), metrics=metrics, batch=16, comm=comm)
    assert [scores["spread"], scores["count"]] == pytest.approx([build().eval()(X).std().item(), Y.sum().item()])


def body_all_ranks_score_by_the_loss_of_rank_0s_training(comm):
    shares = X[:, :2].softmax(1)
    model = build()
    nnlo.fit(model, (X, shares), loss=lambda output, labels: F.l1_loss(output, labels), epochs=1, comm=comm)
    expected = F.l1_loss(model.eval()(X), shares).item()
    assert nnlo.evaluate(model, (X, shares), comm=comm)["loss"] == pytest.approx(expected)
    alone = comm.Split(comm.rank)
    if comm.rank == 0:
        nnlo.fit(model, (X, shares), loss="mse", epochs=1, comm=alone)
    alone.Free()
    expected = comm.bcast(F.mse_loss(model.eval()(X), shares).item())
    assert nnlo.evaluate(model, (X, shares), comm=comm)["loss"] == pytest.approx(expected)


def body_sample_weights_and_steps(comm):
    weights = X[:, 0].abs()
    losses = F.cross_entropy(build().eval()(X), Y, reduction="none").detach()
    scores = nnlo.evaluate(build(), (X, Y), sample_weights=weights, comm=comm)
    assert scores["loss"] == pytest.approx(np.average(losses, weights=weights), abs=1e-6)

    def step(model, batch):
        x, y = batch
        return {"loss": F.cross_entropy(model(x), y, ignore_index=0), "first": x[y == 1, 0].mean(), "samples": y.sum()}

    expected = {"loss": losses[Y == 1].mean().item(), "first": X[Y == 1, 0].mean().item()}
    assert nnlo.evaluate(build(), (X, Y), step=step, batch=64, comm=comm) == pytest.approx(expected, abs=1e-6)


def body_weights_modes_and_generators_stay(comm):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(2, 4, max_norm=0.1), nn.Dropout().eval(), nn.Linear(4, 2))
    before = copy.deepcopy(model.state_dict())
    generator = torch.get_rng_state()
    nnlo.evaluate(model, (Y, Y), comm=comm)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert [layer.training for layer in model] == [True, False, True]
    assert torch.equal(torch.get_rng_state(), generator)


def body_a_noisy_model_scores_as_in_its_validation(comm):
    def step(model, batch):
        return F.cross_entropy(model(batch[0] + torch.randn_like(batch[0])), batch[1])

    model = build()
    history = nnlo.fit(model, (X, Y), (X, Y), step=step, epochs=1, split_batches=True, verbose=False, comm=comm)
    assert nnlo.evaluate(model, (X, Y), step=step, comm=comm) == {"loss": history["epochs"][0]["val_loss"]}


class Remembering(nn.Linear):
    memory = torch.zeros(())

    def forward(self, x):
        self.memory = self.memory + x.mean()
        return super().forward(x + self.memory)


@pytest.mark.parametrize("is_stream", [False, True])
def body_a_model_with_a_memory_sees_all_batches_in_order(comm, is_stream):
    class Stream(IterableDataset):
        def __iter__(self):
            return zip(X, Y, strict=True)

    torch.manual_seed(0)
    model = Remembering(5, 2)
    plain = copy.deepcopy(model)
    expected = F.cross_entropy(torch.cat([plain(x) for x in X.split(20)]), Y).item()
    data = Stream() if is_stream else (X, Y)
    assert nnlo.evaluate(model, data, batch=20, comm=comm)["loss"] == pytest.approx(expected, abs=1e-6)


def body_outputs_that_cannot_be_pickled(comm):
    local = namedtuple("local", "logits")
    model = build()
    model.register_forward_hook(lambda _, inputs, output: local(output))
    scores = nnlo.evaluate(model, (X, Y), loss=lambda out, y: F.cross_entropy(out[0], y), metrics=METRICS, comm=comm)
    assert scores == score_plainly()


def body_errors_reach_all_ranks_and_name_the_argument(comm):
    with pytest.raises(OptionsError, match="`data` must be"):
        nnlo.evaluate(build(), 3, comm=comm)
    with pytest.raises(OptionsError, match="no option 'epochs'"):
        nnlo.evaluate(build(), (X, Y), epochs=1, comm=comm)

    class Failing(WholeSetMetric):
        def update(self, output, labels):
            assert len(labels) != 1, "the last batch"

    with pytest.raises(OptionsError, match="the last batch"):
        nnlo.evaluate(build(), (X, Y), metrics={"failing": Failing(F.mse_loss)}, comm=comm)


@pytest.mark.sampled(7)
@pytest.mark.parametrize("micro_batch", [None, 7])
@pytest.mark.parametrize("activation", ["clone", "softmax", "log_softmax"])
@pytest.mark.parametrize("form", ["arrays", "stream"])
def body_a_step_sees_each_sample_once(comm, form, activation, micro_batch):
    seen = []

    def step(model, batch):
        x, y = batch
        seen.extend(x[:, 0].tolist())
        logits = model(x)
        output = logits.clone() if activation == "clone" else getattr(logits, activation)(1)
        return {"loss": F.cross_entropy(logits, y), "output": output, "labels": y}

    scores = nnlo.evaluate(build(), FORMS[form](), step=step, metrics=METRICS, micro_batch=micro_batch, comm=comm)
    assert scores == score_plainly()
    assert seen
    assert sorted(comm.allreduce(seen)) == sorted(X[:, 0].tolist())


@pytest.mark.parametrize("has_step", [False, True])
def body_large_weights_that_a_pass_changes_are_restored(comm, has_step):
    torch.manual_seed(0)
    model = nn.Embedding(200_000, 2, max_norm=0.1)
    before = model.weight.detach().clone()
    step = (lambda model, batch: F.cross_entropy(model(batch[0]), batch[1])) if has_step else None
    nnlo.evaluate(model, (torch.arange(len(Y)), Y), step=step, comm=comm)
    assert torch.equal(model.weight, before)


def body_large_weights_that_a_step_initializes_are_restored(comm):
    def step(model, batch):
        nn.init.normal_(model.weight)
        return F.cross_entropy(model(batch[0]), batch[1])

    torch.manual_seed(0)
    model = nn.Embedding(200_000, 2)
    before = model.weight.detach().clone()
    nnlo.evaluate(model, (torch.arange(len(Y)), Y), step=step, comm=comm)
    assert torch.equal(model.weight, before)


def body_a_state_that_is_written_through_data_keeps_the_pass_on_rank_0(comm):
    class Hidden(Counting):
        def forward(self, x):
            self.rows.data += len(x)
            return nn.Linear.forward(self, x * self.rows / 100)

    torch.manual_seed(0)
    model = Hidden()
    expected = F.cross_entropy(torch.cat(list(map(copy.deepcopy(model), X.split(100)))), Y).item()
    assert nnlo.evaluate(model, (X, Y), comm=comm)["loss"] == pytest.approx(expected, abs=1e-6)


def body_rank_and_size(comm):
    assert (nnlo.rank(), nnlo.size()) == (comm.rank, comm.size)


@pytest.mark.sampled(1)
def body_the_best_weights_are_on_every_rank_also_after_a_resume(comm):
    first, _ = worsening.fit(comm, 1)
    last, _ = worsening.fit(comm, 4)
    with shared_folder(comm) as folder:
        for epochs in (2, 3, 3):
            weights, history = worsening.fit(comm, epochs, restore_best_weights=True, checkpoint=folder, restore="auto")
            assert torch.equal(weights, first)
            assert history["best_weights"]["epoch"] == 1
        assert torch.equal(worsening.fit(comm, 4, checkpoint=folder, restore="auto")[0], last)


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(5, 2)
        self.register_buffer("rows", torch.tensor(0))

    def forward(self, x):
        if not self.training:
            self.rows += len(x)
        return super().forward(x)


def make_manager(comm, build_model, shares=None, **options):
    class Builder(nnlo.ModelBuilder):
        def build_model(self):
            return build_model()

    data = DataLoader(TensorDataset(X, Y), 100)
    algo = nnlo.Algo("sgd", **options)
    return nnlo.MPIManager(
        comm, data, algo, Builder(), 1, None, None, val_data=data, output=None, share_validation=shares
    )


@pytest.mark.parametrize("observer", ["hook", "metric", "loss"])
def body_the_functions_of_a_managers_user_see_all_rows_on_rank_0(comm, observer):
    seen = set()
    builders = set()

    def huber(output, labels):  # which is also the name of a built-in loss
        seen.update(output[:, 0].tolist())
        return output.mean()

    def build_model():
        builders.add(comm.rank)
        model = nn.PReLU(init=1.0)
        if observer == "hook":
            model.register_forward_hook(lambda module, inputs, output: seen.update(output[:, 0].tolist()))
        return model

    options = {"hook": {}, "metric": {"metrics": [huber]}, "loss": {"loss": huber}}[observer]
    manager = make_manager(comm, build_model, **options)
    for evaluate in (manager.evaluate, manager.evaluate_and_export):
        seen.clear()
        evaluate()
        assert seen == (set() if comm.rank else set(X[:, 0].tolist()))
    assert builders <= {0}


def body_a_managers_model_keeps_what_it_counts_in_an_evaluation(comm):
    manager = make_manager(comm, Counting)
    manager.train()
    if comm.rank == 0:
        manager.model.rows.zero_()
    manager.evaluate()
    if comm.rank == 0:
        assert manager.model.rows == len(X)


@pytest.mark.parametrize("shares", [None, False, True])
def body_the_driver_shares_an_evaluation_only_when_asked(comm, shares):
    sizes = []

    class Noting(nn.PReLU):
        def forward(self, x):
            sizes.append(len(x))
            return x

    make_manager(comm, Noting, shares).evaluate_and_export()
    assert (100 in sizes) == (comm.rank == 0 or bool(shares))


def body_the_best_weights_survive_a_divergence_on_every_rank(comm):
    first, _ = worsening.fit(comm, 1)
    model = worsening.make_model()
    options = {"loss": "mse", "optimizer": "sgd", "lr": worsening.RATE, "split_batches": True, "verbose": False}
    options |= {"schedule": lambda epoch: 1 if epoch < 2 else 1e200, "restore_best_weights": True}
    with pytest.raises(nnlo.errors.TrainingError, match="of epoch 1, are in the model"):
        nnlo.fit(model, worsening.LOADER, (worsening.X, -worsening.Y), epochs=9, comm=comm, **options)
    assert torch.equal(model.weight, first)


def body_the_best_score_of_other_validation_data_does_not_count(comm):
    options = {"loss": "mse", "optimizer": "sgd", "lr": worsening.RATE, "split_batches": True, "verbose": False}
    with shared_folder(comm) as folder:
        options |= {"restore_best_weights": True, "checkpoint": folder, "restore": "auto", "comm": comm}
        for epochs, factor in ((1, 1), (4, 9)):
            model = worsening.make_model()
            val_data = (worsening.X, factor * worsening.Y)
            history = nnlo.fit(model, worsening.LOADER, val_data, epochs=epochs, scheduler=worsening.plateau, **options)
    worsening.assert_like_plain_loop((model.weight, history), 4)
