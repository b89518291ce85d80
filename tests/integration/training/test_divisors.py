"""With split batches, a cross entropy in a step or in a model's own loss counts by its own divisor."""

import copy

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.cross_entropies import BATCH, LOSSES, Tagger, as_vector, make_data, train_plainly
from tests.support.stops import StopAtValidation


class OwnLoss(Tagger):
    def __init__(self, criterion):
        super().__init__()
        self.criterion = criterion

    def forward(self, x, labels):
        return {"loss": self.criterion(super().forward(x), labels)}


def fit(model, data, ranks=4, batch=BATCH, **options):
    loader = DataLoader(data, batch)
    options = {"optimizer": "sgd", "lr": 0.1, "momentum": 0.9, "epochs": 1, "verbose": False, **options}
    if ranks > 1:
        options |= {"comm": VirtualWorld(ranks), "split_batches": True}
    history = nnlo.fit(model, loader, loader, **options)
    assert not [text for text in history.get("warnings", []) if "whole" in text or "mean over" in text]
    return history["epochs"][-1]


def assert_as_plain(name, **options):
    criterion = LOSSES[name]
    x, y = make_data()
    model = Tagger()
    plain = copy.deepcopy(model)
    loss = train_plainly(plain, criterion, x, y)
    logs = fit(model, TensorDataset(x, y), step=lambda model, batch: criterion(model(batch[0]), batch[1]), **options)
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-12)
    assert logs["loss"] == pytest.approx(loss, abs=1e-12)
    with torch.no_grad():
        losses = [
            criterion(plain(rows), labels) * len(rows)
            for rows, labels in zip(x.split(BATCH), y.split(BATCH), strict=True)
        ]
    assert logs["val_loss"] == pytest.approx(float(sum(losses)) / len(x), abs=1e-12)


@pytest.mark.parametrize("name", LOSSES)
def test_a_step_gives_the_weights_and_losses_of_a_plain_loop(name):
    assert_as_plain(name)


@pytest.mark.parametrize("ranks", [1, 4])
def test_micro_batches_count_by_their_divisors(ranks):
    assert_as_plain("class weights", ranks=ranks, micro_batch=2)


@pytest.mark.slow
def test_a_compiled_step_counts_by_its_divisor(monkeypatch):
    compile_with = torch.compile
    monkeypatch.setattr(torch, "compile", lambda function: compile_with(function, backend="aot_eager"))
    assert_as_plain("class weights", compile=True)


@pytest.mark.parametrize("micro_batch", [None, 2])
@pytest.mark.parametrize("name", ["ignored labels", "class weights", "another ignore_index"])
def test_the_loss_of_a_model_counts_by_its_divisor(name, micro_batch):
    x, y = make_data()
    model, plain = OwnLoss(LOSSES[name]), Tagger()
    plain.load_state_dict(model.state_dict())
    train_plainly(plain, LOSSES[name], x, y)
    fit(model, [{"x": row, "labels": labels} for row, labels in zip(x, y, strict=True)], micro_batch=micro_batch)
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-12)


def test_metrics_and_numbers_do_not_count_by_class_weights():
    def step(model, batch):
        output, labels = model(batch[0])[:, 0], batch[1][:, 0].clamp(min=0)
        loss = LOSSES["class weights"](output[:, None], labels[:, None])
        return {"loss": loss, "output": output, "labels": labels, "top": output.max(1).values.mean()}

    data = TensorDataset(*make_data())
    divided, alone = (fit(Tagger(), data, ranks, step=step, metrics=["acc"]) for ranks in (4, 1))
    for name in ("loss", "acc", "top", "val_loss", "val_acc", "val_top"):
        assert divided[name] == pytest.approx(alone[name], abs=1e-12)


def test_accumulated_batches_count_as_one_larger_batch():
    criterion = LOSSES["class weights"]
    x, y = make_data()
    model = Tagger()
    plain = copy.deepcopy(model)
    train_plainly(plain, criterion, x, y, batch=2 * BATCH)
    fit(model, TensorDataset(x, y), step=lambda model, batch: criterion(model(batch[0]), batch[1]), sync_every=2)
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-12)


def test_given_samples_win():
    def step(model, batch):
        return {"loss": LOSSES["class weights"](model(batch[0]), batch[1]), "samples": len(batch[0])}

    def mean_of_samples(output, labels):
        return sum(LOSSES["class weights"](output[row, None], labels[row, None]) for row in range(3)) / 3

    x, y = (rows[:3] for rows in make_data())
    model = Tagger()
    plain = copy.deepcopy(model)
    train_plainly(plain, mean_of_samples, x, y)
    fit(model, TensorDataset(x, y), step=step, batch=3, gather_loss=False)
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-12)


def weighted_step(model, batch):
    return LOSSES["class weights"](model(batch[0]), batch[1])


def test_fixed_micro_batches_keep_the_mean_of_means():
    def mean_of_means(output, labels):
        return sum(map(LOSSES["class weights"], output.split(5), labels.split(5))) / 2

    x, y = (rows[: 2 * BATCH] for rows in make_data())
    model, plain = Tagger(), Tagger()
    train_plainly(plain, mean_of_means, x, y)
    fit(model, TensorDataset(x, y), step=weighted_step, micro_batch=5, fixed_micro_batches=True, gather_loss=False)
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-12)


@pytest.mark.parametrize(("amp", "tolerance"), [("bf16", 3e-3), ("fp16", 5e-4)])
def test_mixed_precision_counts_by_the_divisor(amp, tolerance):
    x, y = make_data()
    model, plain = Tagger().float(), Tagger()
    train_plainly(plain, LOSSES["ignored labels"], x, y)
    data = TensorDataset(x.float(), y)
    fit(model, data, step=lambda model, batch: LOSSES["ignored labels"](model(batch[0]), batch[1]), amp=amp)
    torch.testing.assert_close(as_vector(model).double(), as_vector(plain), rtol=0, atol=tolerance)


@pytest.mark.parametrize(("first", "second"), [(4, 1), (1, 4)])
def test_an_epoch_is_resumed_on_another_number_of_ranks(tmp_path, first, second):
    x, y = make_data()
    plain = Tagger()
    loss = train_plainly(plain, LOSSES["class weights"], x, y)
    options = {"step": weighted_step, "split_batches": True, "checkpoint": tmp_path / "run"}
    stopped = fit(Tagger(), TensorDataset(x, y), first, validate_every=2, callbacks=[StopAtValidation()], **options)
    assert stopped["samples"] < len(x)
    model = Tagger()
    logs = fit(model, TensorDataset(x, y), second, restore=tmp_path / "run", **options)
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-12)
    assert logs["loss"] == pytest.approx(loss, abs=1e-12)
