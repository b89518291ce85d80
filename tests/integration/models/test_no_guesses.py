"""A model's own loss, its own training methods, metrics that nobody asked for, and SyncBatchNorm."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.costs import Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.plain_steps import (
    NORM_CASES,
    SGD,
    X,
    Y,
    check_sync_batch_norm,
    normalised,
    seeded,
    train_plain,
)

TOKENS = torch.randint(1, 7, (4, 6), generator=torch.Generator().manual_seed(1))


class Smoothed(nn.Linear):
    """Computes its loss only if it gets `labels`, and swallows other keywords, as the models of Hugging Face do."""

    def forward(self, x, labels=None, **_):
        logits = super().forward(x)
        loss = None if labels is None else F.cross_entropy(logits, labels, label_smoothing=0.3)
        return {"logits": logits, "loss": loss}


def as_dicts(key):
    return [{"x": x, key: y} for x, y in zip(X, Y, strict=True)]


@pytest.mark.parametrize("data", [(X, Y), as_dicts("label"), as_dicts("y")])
def test_a_models_own_loss_is_used_whatever_the_labels_are_called(data):
    model = seeded(Smoothed, 4, 3)
    last = nnlo.fit(model, data, data, **SGD)["epochs"][-1]
    plain = train_plain(seeded(Smoothed, 4, 3), [(X, Y)], lambda model, batch: model(*batch)["loss"])
    torch.testing.assert_close(model.weight, plain.weight)
    assert last["val_loss"] == pytest.approx(plain(X, Y)["loss"].item())
    assert last["val_acc"] == pytest.approx((plain(X)["logits"].argmax(1) == Y).float().mean().item())


def test_weights_do_not_replace_a_models_own_loss_in_silence(caplog):
    with pytest.raises(OptionsError, match="`class_weights`: the model computes its own loss"):
        nnlo.fit(Smoothed(4, 3), as_dicts("labels"), class_weights=[1, 2, 3], **SGD)
    nnlo.fit(Smoothed(4, 3), (X, Y), class_weights=[1, 2, 3], **SGD)
    assert "is trained in place of the model's own loss" in caplog.text


class Language(nn.Embedding):
    """Predicts the next token, behind a prompt of some, with a further term in its loss."""

    def __init__(self, prompt=0):
        super().__init__(7, 7)
        self.prompt = prompt

    def forward(self, tokens, labels):
        logits = super().forward(F.pad(tokens, (self.prompt, 0)))
        following = F.pad(labels, (self.prompt, 1), value=-100)[:, 1:]
        loss = F.cross_entropy(logits.flatten(0, 1), following.flatten())
        return {"logits": logits, "loss": loss + 0.1 * self.weight.square().mean()}


def as_texts():
    labels = TOKENS.clone()
    labels[:2, 3:] = -100
    labels[:2, 0] = -100
    return [{"tokens": tokens, "labels": own} for tokens, own in zip(TOKENS, labels, strict=True)]


@pytest.mark.parametrize("prompt", [0, 2])
def test_batches_count_with_the_tokens_that_the_loss_is_the_mean_over(prompt, caplog):
    model = seeded(Language, prompt)
    nnlo.fit(model, DataLoader(as_texts(), 2), sync_every=2, **SGD)
    plain = train_plain(seeded(Language, prompt), DataLoader(as_texts(), 4), lambda m, batch: m(**batch)["loss"])
    torch.testing.assert_close(model.weight, plain.weight)
    assert "samples" not in caplog.text


def test_a_model_in_lightnings_style_needs_a_step_and_an_optimizer():
    class Module(nn.Linear):
        def training_step(self, batch, batch_idx):
            return F.cross_entropy(self(batch[0]), batch[1], label_smoothing=0.3)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.5)

    step = "step=lambda model, batch: model.training_step(batch, 0)"
    optimizer = "optimizer=lambda model: model.configure_optimizers()"
    lines = eval(f"dict({step}, {optimizer})")
    for given, said in [({}, [step, optimizer]), ({"loss": "mse"}, [optimizer]), ({"optimizer": "adam"}, [step])]:
        with pytest.raises(OptionsError) as caught:
            nnlo.fit(Module(4, 3), (X, Y), **given)
        assert [line for line in (step, optimizer) if line in str(caught.value)] == said
    model = seeded(Module, 4, 3)
    nnlo.fit(model, (X, Y), epochs=1, verbose=False, **lines)
    torch.testing.assert_close(model.weight, train_plain(seeded(Module, 4, 3), [(X, Y)], lines["step"]).weight)


def test_a_metric_that_nobody_asked_for_is_left_out():
    soft = torch.rand(29, 1)
    several = F.one_hot(Y).float()
    several[-1] = 1
    for outputs, loss, labels, val_labels in [
        (1, "binary_crossentropy", soft, soft),
        (1, "binary_crossentropy", soft.round(), soft),
        (3, "binary_crossentropy", (X[:, :3] > -1).float(), several),
    ]:
        history = nnlo.fit(nn.Linear(4, outputs), (X, labels), (X, val_labels), loss=loss, **SGD)
        assert not {"acc", "val_acc"} & history["epochs"][0].keys()
        with pytest.raises(OptionsError, match="metric 'acc'"):
            nnlo.fit(nn.Linear(4, outputs), (X, labels), (X, val_labels), loss=loss, metrics=["acc"], **SGD)
    nnlo.fit(nn.Linear(4, 3), DataLoader(TensorDataset(X, several), 4), **SGD)  # only its last batch has several


@pytest.mark.parametrize(("step", "options"), NORM_CASES)
def test_sync_batch_norm_sees_the_samples_of_all_workers(step, options):
    check_sync_batch_norm(VirtualWorld(4), 3, step, options)


def test_sync_batch_norm_goes_on_without_a_lost_worker():
    world = VirtualWorld(4, faults=[Fault(2, 2, FaultKind.DIE)])
    options = {**SGD, "epochs": 2, "batch": 3, "sync_every": 2}
    history = nnlo.fit(normalised(nn.SyncBatchNorm), (X, Y), mode="allreduce", comm=world, **options)
    assert [entry["samples"] for entry in history["epochs"]] == [29, 58]


def test_sync_batch_norm_is_warned_of_where_it_sees_one_batch(caplog):
    nnlo.fit(normalised(nn.SyncBatchNorm), (X, Y), **SGD)
    nnlo.fit(normalised(nn.SyncBatchNorm), (X, Y), batch=5, comm=VirtualWorld(3), **SGD)
    assert "SyncBatchNorm" not in caplog.text
    nnlo.fit(normalised(nn.SyncBatchNorm), (X, Y), batch=5, comm=VirtualWorld(3), mode="downpour", **SGD)
    assert caplog.text.count("SyncBatchNorm") == 1
