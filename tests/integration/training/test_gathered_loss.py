"""With split batches, a loss gets the global batch, or else the run is that of a local loss."""

from __future__ import annotations

import itertools
import logging
import tempfile
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, default_collate

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import OptionsError, TrainingError
from nnlo.manager.setup import loss_rule
from tests.support import batch_losses
from tests.support.batch_losses import LOSSES, SAMPLES, Centred, X, Y, assert_same_model, build, dice, train_plainly
from tests.support.derivatives import OWN_ROWS, REFUSED, UNCERTAIN
from tests.support.hard_programs import WHOLE

NO_MEAN = "not a mean over samples"


def fit(workers, model, data=None, **options):
    return batch_losses.fit(VirtualWorld(1 + workers), model, data, **options)


def mean_loss(output, labels):
    return F.cross_entropy(output, labels)


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.INFO, "nnlo")
    return caplog


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("shares", [[1, 1, 1], [4, 1, 2, 1]])
def test_a_loss_trains_and_validates_as_in_plain_torch(name, shares, log):
    loss = LOSSES[name]
    model, plain = build(), build()
    last = fit(len(shares), model, loss=loss, batch_shares=shares, val_data=DataLoader(SAMPLES, 11))["epochs"][-1]
    assert last["loss"] == pytest.approx(train_plainly(plain, loss), abs=1e-9)
    assert_same_model(model, plain)
    validation = [loss(plain(x), y).item() for x, y in DataLoader(SAMPLES, 11)]
    assert last["val_loss"] == pytest.approx(sum(validation) / 3, abs=1e-9)
    assert "the loss gets the global batch" in log.text
    assert NO_MEAN not in log.text


def hardest(output, labels):
    return F.cross_entropy(output, labels, reduction="none").topk(8).values.mean()


def test_a_loss_may_need_more_samples_than_a_part_has():
    model, plain = build(), build()
    loader = DataLoader(SAMPLES, 11)
    fit(3, model, loader, loss=hardest)
    train_plainly(plain, hardest, loader)
    assert_same_model(model, plain)
    with pytest.raises(OptionsError, match=r"loss 'hardest' with model output .* fails"):
        fit(3, build(), loader, loss=hardest, gather_loss=False)


@pytest.mark.parametrize("wanted", [None, True])
def test_a_loss_whose_state_cannot_be_restored_is_gathered_without_a_trial(wanted):
    factors = itertools.repeat(1.0)
    model, plain = build(), build()
    history = fit(3, model, loss=lambda output, labels: dice(output, labels) * next(factors), gather_loss=wanted)
    train_plainly(plain, dice)
    assert_same_model(model, plain)
    assert "warnings" not in history


class WithTemperature(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = build()
        self.temperature = nn.Parameter(torch.tensor(0.5).double())

    def forward(self, x):
        return {"embedding": self.body(x), "scale": self.temperature.exp(), "cache": None}


def test_the_gradient_of_a_scalar_output_is_not_scaled():
    def loss(output, labels):
        return batch_losses.contrastive(output["embedding"] * output["scale"], labels)

    model, plain = WithTemperature(), WithTemperature()
    fit(3, model, loss=loss)
    train_plainly(plain, loss)
    assert_same_model(model, plain)


OPTIONS = {
    "buckets": {"bucket_mib": 0.0001},
    "accumulation": {"sync_every": 3},
    "closure": {"optimizer": "lbfgs", "optimizer_params": {"max_iter": 2}},
    "metric": {"metrics": [dice]},
    "BatchNorm": {"sync_batchnorm": True},
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", OPTIONS)
def test_options_mean_what_they_do_for_one_worker(name):
    models = [build(nn.BatchNorm1d if name == "BatchNorm" else nn.Identity) for _ in range(2)]
    one, many = (fit(count, model, loss=dice, **OPTIONS[name]) for count, model in zip((1, 4), models, strict=True))
    assert_same_model(*models)
    for key in ("loss", "dice") if name == "metric" else ("loss",):
        assert many["epochs"][-1][key] == pytest.approx(one["epochs"][-1][key], abs=1e-9)


def test_a_step_that_fp16_repeats_needs_no_other_worker():
    models = [build().float() for _ in range(2)]
    loader = DataLoader([(x.float(), y) for x, y in SAMPLES], 10)
    for workers, model in zip((1, 3), models, strict=True):
        fit(workers, model, loader, loss=LOSSES["sum"], amp="fp16", lr=0.01)
    torch.testing.assert_close(*(model.state_dict() for model in models), rtol=0, atol=2e-3)
    assert torch.dist(models[1][0].weight, build()[0].weight.float()) > 0.05


@pytest.mark.parametrize("layer", [nn.Identity, Centred])
def test_the_others_go_on_exactly_without_a_lost_worker(layer):
    model, plain = build(layer), build(layer)
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(2, 2, FaultKind.DIE)])
    assert len(batch_losses.fit(world, model, loss=dice)["lost"]) == 1
    train_plainly(plain, dice)
    assert_same_model(model, plain)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("loss", "gathers"),
    [
        ("sparse_categorical_crossentropy", False),
        (nn.CrossEntropyLoss(batch_losses.CLASS_WEIGHTS), False),
        (nn.MultiMarginLoss(p=2), False),
        (F.multi_margin_loss, False),
        (dice, True),
    ],
)
def test_only_a_loss_that_is_no_known_mean_costs_a_collective(loss, gathers, monkeypatch):
    calls = []
    original = VirtualTransport.all_gather

    def all_gather(transport, local, table):
        calls.append(local.dtype)
        return original(transport, local, table)

    monkeypatch.setattr(VirtualTransport, "all_gather", all_gather)
    fit(2, build(), loss=loss)
    # The second epoch begins with a trial. The first message of each epoch is too short for the rows.
    assert calls.count(torch.uint8) == 2 * (8 + 1 + 2) * gathers


class WithSum(nn.Sequential):
    def forward(self, x):
        output = super().forward(x)
        return output, output.square().sum()


class TimeFirst(nn.Sequential):
    def forward(self, x):
        return torch.stack([super().forward(x), super().forward(-x)])


class WithWeight(nn.Sequential):
    def forward(self, x):
        return (super().forward(x), self[0].weight) if self.training else (super().forward(x),)


LOCAL = {
    "a weight in training": (WithWeight, lambda out, y: mean_loss(out[0], y) + out[-1].square().sum(), "cannot be joi"),
    "a sum over the part": (WithSum, lambda out, y: mean_loss(out[0], y) + out[1] / len(y), "do not give the loss"),
    "time first": (TimeFirst, lambda out, y: mean_loss(out[-1], y), "cannot be joined by rows"),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", LOCAL)
def test_a_mean_that_joined_rows_would_change_stays_local(name, log):
    kind, loss, reason = LOCAL[name]
    model, plain = kind(*build()), kind(*build())
    fit(3, model, loss=loss)
    train_plainly(plain, loss)
    assert_same_model(model, plain)
    assert "the loss gets each part" in log.text
    assert reason in log.text
    assert "WARNING" not in log.text
    assert not fit(3, kind(*build()), loss=loss, gather_loss=False).get("warnings")


class Squeezed(nn.Sequential):
    def forward(self, x):
        return super().forward(x)[:, :1].squeeze()


class Numbered(nn.Sequential):
    def forward(self, x):
        return super().forward(x), torch.arange(len(x))


class ByItem(nn.Sequential):
    def forward(self, x):
        return [{"scores": row, "size": row.square().sum()} for row in super().forward(x)]


def with_names(samples):
    x, y = default_collate(samples)
    return x, (y, [f"row {float(row[0])}" for row in x])


def with_items(samples):
    x, y = default_collate(samples)
    return x, [label.expand(1 + label) for label in y]


def dice_by_item(output, labels):
    sizes = torch.stack([item["size"] for item in output])
    return dice(torch.stack([item["scores"] for item in output]), torch.stack([y[0] for y in labels])) + sizes.std()


#: The model, the loss, the `collate_fn`, the options, and what the loss has to get.
CHOICES = {
    "a sum, by single samples": (*LOCAL["a sum over the part"][:2], None, {"micro_batch": 1}, "each micro-batch"),
    "a sum, in the full batch": (*LOCAL["a sum over the part"][:2], None, {"batch": "all"}, "each micro-batch"),
    "a sum and names": (
        WithSum,
        lambda out, y: LOCAL["a sum over the part"][1](out, y[0]),
        with_names,
        {},
        "each part",
    ),
    "row numbers": (Numbered, lambda out, y: mean_loss(out[0][out[1]], y), None, {}, "each part"),
    "names": (nn.Sequential, lambda out, y: dice(out, y[0]), with_names, {}, "the global batch"),
    "items": (ByItem, dice_by_item, with_items, {}, "the global batch"),
    "squeezed": (Squeezed, lambda out, y: (out - y).norm(), None, {"micro_batch": 3}, "the global batch"),
}


@pytest.mark.parametrize("name", CHOICES)
def test_the_trial_chooses_what_the_loss_gets(name, log):
    kind, loss, collate, options, gets = CHOICES[name]
    is_full = "batch" in options
    loader = DataLoader(SAMPLES, 33 if is_full else 11, collate_fn=collate)
    model, plain = kind(*build()), kind(*build())
    fit(2, model, (X, Y) if is_full else loader, loss=loss, **options)
    train_plainly(plain, loss, loader)
    assert_same_model(model, plain)
    assert f"the loss gets {gets}" in log.text
    assert WHOLE not in log.text
    assert "cannot compare" not in log.text


class Noisy(nn.Sequential):
    def forward(self, x):
        output = super().forward(x) + torch.tensor(np.random.randn(len(x), 3))
        return output, output.square().sum()


@pytest.mark.parametrize(
    ("loss", "gets"),
    [
        (LOCAL["a sum over the part"][1], "each part"),
        (lambda out, y: dice(out[0], y), "the global batch"),
        (lambda out, y: dice(out[0] * np.random.rand(), y), "the global batch"),
    ],
)
def test_noise_does_not_decide_what_the_loss_gets(loss, gets, log):
    fit(3, Noisy(*build()), loss=loss, epochs=1, seed=0)
    assert f"the loss gets {gets}" in log.text
    assert WHOLE not in log.text


def test_a_gathered_loss_that_is_averaged_over_several_batches_gets_a_warning_unless_it_is_a_mean(log):
    fit(2, build(), loss=mean_loss, sync_every=2)
    assert NO_MEAN not in log.text
    fit(2, build(), loss=dice, sync_every=2)
    assert log.text.count(NO_MEAN) == 1


WORDS = [f"word {number}" for number in range(1000)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "vocabulary",
    [WORDS, set(WORDS), dict.fromkeys(WORDS, 0), torch.zeros(1 << 21), torch.zeros(1 << 21).numpy()],
    ids=["list", "set", "dict", "tensor", "array"],
)
def test_a_vocabulary_does_not_decide_what_the_loss_gets(vocabulary, log):
    kind, loss, reason = LOCAL["a sum over the part"]
    model, plain = kind(*build()), kind(*build())
    model.vocabulary = vocabulary
    fit(3, model, loss=loss)
    train_plainly(plain, loss)
    assert_same_model(model, plain)
    assert reason in log.text


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("loss", "limit", "options", "sizes", "is_whole"),
    [
        (mean_loss, None, {}, {11}, False),
        (mean_loss, "_MOST_BYTES", {}, {3, 4}, False),
        (mean_loss, "_MOST_BYTES", {"gather_loss": False}, {3, 4}, False),
        (dice, "_MOST_BYTES", {}, {11}, True),
        (dice, "_MOST_BYTES", {"gather_loss": True}, {11}, False),
        (dice, None, {"gather_loss": False}, {3, 4}, False),
    ],
)
def test_sizes_and_the_option_decide(loss, limit, options, sizes, is_whole, monkeypatch, log):
    seen = set()

    def observed(output, labels):
        if nnlo.get_worker_info().epoch:
            seen.add(len(output))
        return loss(output, labels)

    if limit:
        monkeypatch.setattr(loss_rule, limit, 11 * 3 * 8 - 1)
    fit(3, build(), DataLoader(SAMPLES, 11), loss=observed, **options)
    assert seen == sizes
    assert log.text.count(WHOLE) == log.text.count("give gather_loss=True") == is_whole
    assert NO_MEAN not in log.text


def test_a_mask_that_the_first_batch_lacks_counts_with_outputs_of_any_size(log):
    rows = [(x, y if row < 11 or row % 11 < 5 else y * 0 - 100) for row, (x, y) in enumerate(SAMPLES)]
    loader = DataLoader(rows, 11)
    model, plain = (nn.Sequential(*build()[:3], nn.Linear(6, 1 << 14).double()) for _ in range(2))
    fit(3, model, loader, loss=mean_loss)
    train_plainly(plain, mean_loss, loader)
    assert_same_model(model, plain)
    assert "with 1.38 MiB of outputs" in log.text
    assert "gather_loss=False" in log.text


@pytest.mark.parametrize(("loss", "is_gathered"), [(mean_loss, False), (dice, True)])
def test_large_inputs_of_the_full_batch_stay_apart_unless_the_loss_is_no_mean(loss, is_gathered, monkeypatch, log):
    monkeypatch.setattr(loss_rule, "_MOST_BYTES", 33 * 3 * 8)
    fit(2, build(), (X, Y), loss=loss, batch="all", mode="allreduce", split_batches=False)
    assert ("the loss gets the global batch" in log.text) == is_gathered
    assert NO_MEAN not in log.text


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("first", "limit", "gets"), [({"gather_loss": False}, 1 << 20, "each part"), ({}, 1, "the global batch")]
)
def test_a_resumed_run_keeps_its_rule(first, limit, gets, tmp_path, monkeypatch, log):
    options = {"loss": dice, "checkpoint": tmp_path, "seed": 0}
    model, straight = build(), build()
    fit(3, straight, loss=dice, epochs=3, **first)
    fit(3, model, epochs=1, **options, **first)
    monkeypatch.setattr(loss_rule, "_MOST_BYTES", limit)
    for epochs in (2, 3):
        log.clear()
        fit(3, model, epochs=epochs, restore=tmp_path, **options)
        assert f"the loss gets {gets}" in log.text
    assert_same_model(model, straight)


class WithExtras(WithTemperature):
    def forward(self, x):
        return super().forward(x) | {"task": "pairs", "margin": 0.5}


def prevent_trial(model):
    """Have the model write to a mapped file, which a trial does not allow."""
    with tempfile.TemporaryFile() as file:
        table = np.memmap(file, mode="w+", shape=1)
    model.register_forward_pre_hook(lambda *_: table.fill(0))


def with_extras(samples):
    x, y = default_collate(samples)
    return x, {"classes": y, "source": "web", "smoothing": 0.1, "factor": torch.tensor(2.0), "mask": None}


@pytest.mark.parametrize("can_be_tried", [True, False])
def test_scalars_strings_and_none_pass_through(can_be_tried):
    def loss(output, labels):
        return dice(output["embedding"] * output["scale"] + output["margin"], labels["classes"]) * labels["factor"]

    loader = DataLoader(SAMPLES, 10, collate_fn=with_extras)
    model, plain = WithExtras(), WithExtras()
    if not can_be_tried:
        prevent_trial(model)
    assert "warnings" not in fit(3, model, loader, loss=loss)
    train_plainly(plain, loss, loader)
    assert_same_model(model, plain)


@pytest.mark.parametrize("can_be_tried", [True, False])
def test_a_temperature_with_an_axis_gets_its_cure(can_be_tried):
    def loss(output, labels):
        return dice(output["embedding"] * output["scale"], labels)

    model = WithTemperature()
    model.temperature.data = model.temperature.data.reshape(1)
    if not can_be_tried:
        prevent_trial(model)
    warnings = fit(3, model, loss=loss).get("warnings", [])
    cure = "as a scalar, by .squeeze()" if can_be_tried else "gather_loss=False"
    assert [WHOLE in text and cure in text for text in warnings] == [True]
    with pytest.raises(OptionsError, match=r"as a scalar, by \.squeeze"):
        fit(3, model, loss=loss, gather_loss=True)


class WithActivity(nn.Sequential):
    def forward(self, x):
        output = super().forward(x)
        return output, SimpleNamespace(activity=output.square().mean())  # nnlo does not look into this object


def test_a_loss_that_also_reads_a_mean_over_its_part_is_gathered(log):
    def loss(output, labels):
        return mean_loss(output[0], labels) + output[1].activity

    model, plain = WithActivity(*build()), WithActivity(*build())
    fit(3, model, loss=loss)
    train_plainly(plain, loss)
    assert_same_model(model, plain)
    assert "the loss gets the global batch" in log.text


class WithAuxiliaryHead(nn.Sequential):
    def forward(self, x):
        return {"main": super().forward(x)} | ({"aux": self[0](x)[:, :3]} if self.training else {})


class Gathering(nn.Sequential):
    def forward(self, x):
        return nnlo.gather(super().forward(x))


@pytest.mark.parametrize(
    ("kind", "loss"),
    [
        (WithAuxiliaryHead, lambda out, y: dice(out["main"], y) + dice(out["aux"], y)),
        (Gathering, lambda out, y: (out.T @ out).square().mean()),
    ],
)
def test_the_outputs_of_training_are_gathered_once(kind, loss, log):
    model, plain = kind(*build()), kind(*build())
    fit(3, model, loss=loss, lr=0.01)
    train_plainly(plain, loss, lr=0.01)
    assert_same_model(model, plain)
    assert NO_MEAN not in log.text


def with_positions(samples):
    x, y = default_collate(samples)
    return x, (y, torch.arange(len(y)))


def with_count(samples):
    x, y = default_collate(samples)
    return x, (y, len(y))


def with_list(samples):
    x, y = default_collate(samples)
    return x, y.tolist()


def zipped_loss(output, labels):
    return -torch.stack([row.log_softmax(0)[label] for row, label in zip(output, labels, strict=False)]).mean()


COLLATED = {
    "positions": (with_positions, lambda out, y: mean_loss(out[y[1]], y[0])),
    "count": (with_count, lambda out, y: F.cross_entropy(out, y[0], reduction="sum") / y[1]),
    "list": (
        with_list,
        zipped_loss,
    ),
}


def test_a_list_with_a_label_for_each_sample_is_joined(log):
    loader = DataLoader(SAMPLES, 10, collate_fn=with_list)
    model, plain = build(), build()
    fit(3, model, loader, loss=lambda output, labels: zipped_loss(output, labels).square())
    train_plainly(plain, lambda output, labels: zipped_loss(output, labels).square(), loader)
    assert_same_model(model, plain)
    assert "the loss gets the global batch" in log.text


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("name", "can_be_tried"), [*itertools.product(["positions", "count"], [True, False]), ("list", False)]
)
def test_labels_that_belong_to_their_part_are_not_joined(name, can_be_tried, log):
    collate, loss = COLLATED[name]
    loader = DataLoader(SAMPLES, 10, collate_fn=collate)
    model, plain = build(), build()
    if not can_be_tried:
        prevent_trial(model)
    fit(3, model, loader, loss=loss)
    train_plainly(plain, loss, loader)
    assert_same_model(model, plain)
    assert "the loss gets each part" in log.text
    assert log.text.count("WARNING") == log.text.count(WHOLE) == (name == "list")  # nothing vouches for that loss


@pytest.mark.parametrize("is_given", [True, False])
def test_positions_as_labels_are_gathered_with_collate_whole(is_given):
    def loss(output, labels):
        return mean_loss(output @ output.T, labels[1])

    loader = DataLoader(SAMPLES, 10, collate_fn=with_positions)
    with pytest.raises(OptionsError, match="give collate_whole=True"):
        fit(3, build(), loader, loss=loss, gather_loss=True)
    model, plain = build(), build()
    assert "warnings" not in fit(3, model, loader, loss=loss, collate_whole=is_given)
    train_plainly(plain, loss, loader)
    assert_same_model(model, plain)


def local_step(model, batch):
    return dice(model(batch[0]), batch[1])


@pytest.mark.parametrize(
    ("model", "options", "text"),
    [
        (build, {"step": local_step, "gather_loss": True}, "the step or the model computes the loss"),
        (lambda: TimeFirst(*build()), {"loss": LOCAL["time first"][1], "gather_loss": True}, "cannot be joined"),
        (lambda: WithSum(*build()), {"loss": LOCAL["a sum over the part"][1], "gather_loss": True}, "do not give the"),
        (
            build,
            {"step": lambda net, xy: nnlo.gather((net(xy[0]), xy[1].numpy()))[0].mean()},
            "takes tensors",
        ),
        (build, {"loss": LOSSES["sum"], "sync_every": 2}, "is a sum"),
        (
            build,
            {"loss": partial(F.multi_margin_loss, reduction="sum"), "split_batches": False, "mode": "allreduce"},
            "a sum",
        ),
        (lambda: build(Centred), {"optimizer": "lbfgs"}, "choose an optimizer that needs no closure"),
        (lambda: build(Centred), {"split_batches": False, "data_split": "even", "batch": "all"}, "cannot join the"),
    ],
)
def test_what_cannot_be_kept_is_refused(model, options, text):
    with pytest.raises(OptionsError, match=text):
        fit(3, model(), **options)


def test_the_option_needs_a_batch_that_is_cut():
    with pytest.raises(OptionsError, match="is for the parts of a global batch"):
        fit(2, build(), loss=dice, gather_loss=True, split_batches=False)
    assert fit(1, build(), loss=dice, gather_loss=True, split_batches=False, batch="all")["epochs"]


def pad(samples):
    """Each sample is repeated as often as its label says; the rest is masked."""
    x = nn.utils.rnn.pad_sequence([x.expand(1 + y, 4) for x, y in samples], batch_first=True)
    return x, nn.utils.rnn.pad_sequence([y.expand(1 + y) for _, y in samples], batch_first=True, padding_value=-100)


def sequence_mean(output, labels):
    """It masks by itself, so nnlo does not know what to pad with."""
    losses = F.cross_entropy(output.movedim(2, 1), labels.clamp(min=0), reduction="none")
    return (losses * (labels >= 0)).sum(1).mean()


def test_parts_that_are_padded_differently_keep_a_mean_right(log):
    loader = DataLoader(SAMPLES, 8, collate_fn=pad)
    model, plain = build(), build()
    fit(3, model, loader, loss=sequence_mean)
    train_plainly(plain, sequence_mean, loader)
    assert_same_model(model, plain)
    assert "each batch is collated whole" in log.text
    assert "WARNING" not in log.text
    log.clear()
    fit(3, build(), loader, loss=sequence_mean, gather_loss=False)
    assert "collate" not in log.text


@pytest.mark.parametrize("way", ["loss", "required", "step"])
def test_parts_that_are_padded_differently_are_collated_whole_for_a_gather(way):
    def loss(output, labels):
        return sequence_mean(output, labels).square()

    options = {"loss": loss, "gather_loss": way == "required" or None}
    if way == "step":
        options = {"step": lambda model, batch: loss(*nnlo.gather((model(batch[0]), batch[1])))}
    loader = DataLoader(SAMPLES, 8, collate_fn=pad)
    model, plain = build(), build()
    assert "warnings" not in fit(3, model, loader, **options)
    train_plainly(plain, loss, loader)
    assert_same_model(model, plain)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("workers", "splits"), [(1, False), (3, False), (3, True)])
@pytest.mark.parametrize("way", ["loss", "step"])
def test_the_full_batch_reaches_the_loss_whole(workers, splits, way):
    x, y = X.repeat(10, 1) * torch.linspace(1, 2, 330)[:, None], Y.repeat(10)
    loss = LOSSES["cox"]
    options = {"loss": loss} if way == "loss" else {"step": lambda net, xy: loss(*nnlo.gather((net(xy[0]), xy[1])))}
    model, plain = build(), build()
    history = fit(
        workers, model, (x, y), val_data=(x, y), batch="all", mode="allreduce", split_batches=splits, **options
    )
    train_plainly(plain, loss, DataLoader(list(zip(x, y, strict=True)), 330))
    assert_same_model(model, plain)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(loss(plain(x), y).item(), abs=1e-9)


# nnlo.gather.


def gathering_step(model, batch):
    output, labels = nnlo.gather((model(batch[0]), batch[1]))
    return {"loss": dice(output, labels), "rows": len(output)}


def gathering_manual_step(model, batch, optimizers):
    loss = gathering_step(model, batch)["loss"]
    optimizers.zero_grad()
    loss.backward()
    optimizers.step()
    return loss


WAYS = {
    "step": (nn.Identity, {"step": gathering_step}),
    "loss": (nn.Identity, {"loss": lambda output, labels: dice(*nnlo.gather((output, labels)))}),
    "forward": (Centred, {"loss": dice}),
    "manual": (
        Centred,
        {"step": gathering_manual_step, "optimizer": lambda net: torch.optim.SGD(net.parameters(), 0.05), "lr": None},
    ),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", WAYS)
def test_gather_gives_the_global_batch(way, log):
    layer, options = WAYS[way]
    model, plain = build(layer), build(layer)
    last = fit(3, model, batch_shares=[1, 2, 1], **options)["epochs"][-1]
    assert last["loss"] == pytest.approx(train_plainly(plain, dice), abs=1e-9)
    assert_same_model(model, plain)
    assert NO_MEAN not in log.text


def test_gather_returns_its_argument_where_a_rank_has_the_whole_batch():
    assert nnlo.gather(X) is X
    last = fit(3, build(), step=gathering_step, split_batches=False, val_data=DataLoader(SAMPLES, 11))["epochs"][-1]
    assert last["rows"] == pytest.approx((30 * 10 + 3 * 3) / 33)
    assert last["val_rows"] == 11


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", OWN_ROWS)
def test_a_derivative_of_own_rows_passes_through_gather(way):
    def step(model, batch):
        slopes = OWN_ROWS[way](model, batch[0].clone().requires_grad_())
        return slopes.square().mean() + model(batch[0] + slopes).square().mean()

    models = [build(Centred) for _ in range(2)]
    fit(1, models[0], step=step)
    fit(3, models[1], step=step, batch_shares=[1, 3, 1])
    assert_same_model(*models)


def compare_with_plain_torch(step, layer, **options):
    """The three workers have unequal parts, and two of them get nothing of the last batch."""
    model, plain = build(layer), build(layer)
    fit(3, model, step=step, batch_shares=[1, 3, 1], epochs=1, **options)
    optimizer = torch.optim.SGD(plain.parameters(), 0.05)
    for batch in DataLoader(SAMPLES, 10):
        optimizer.zero_grad()
        step(plain, batch).backward()
        optimizer.step()
    assert_same_model(model, plain)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", UNCERTAIN)
@pytest.mark.parametrize("layer", [Centred, nn.BatchNorm1d])
def test_a_derivative_that_may_be_right_gets_no_warning(way, layer, log):
    def step(model, batch):
        change = UNCERTAIN[way](model, batch[0].clone().requires_grad_())
        return mean_loss(model(batch[0] + change), batch[1])

    compare_with_plain_torch(step, layer)
    assert "leads through a gather" not in log.text


def test_batch_norm_sums_a_derivative_as_the_gather_after_it_does():
    def step(model, batch):
        x = batch[0].clone().requires_grad_()
        dice(*nnlo.gather((model(x), batch[1]))).backward(inputs=[x])
        return mean_loss(model(batch[0] + F.normalize(x.grad)), batch[1])

    compare_with_plain_torch(step, nn.BatchNorm1d, sync_batchnorm=True)


def test_the_shares_of_a_derivative_by_weights_have_the_right_mean():
    def step(model, batch):
        loss = dice(*nnlo.gather((model(batch[0]), batch[1])))
        share = torch.autograd.grad(loss, model.parameters(), retain_graph=True)[0]
        return loss / nnlo.gather(share.expand(len(batch[0]), *share.shape)).mean(0).norm()

    compare_with_plain_torch(step, Centred)


@pytest.mark.parametrize("way", REFUSED)
def test_a_derivative_of_gathered_rows_is_refused(way):
    def step(model, batch):
        REFUSED[way](model, batch[0].clone().requires_grad_())
        model.zero_grad()
        return mean_loss(model(batch[0]), batch[1])

    with pytest.raises(OptionsError, match="leads through a gather"):
        fit(3, build(Centred), step=step)


def test_the_backward_passes_of_micro_batches_are_no_derivatives():
    models = [build(Centred) for _ in range(2)]
    fit(1, models[0], step=gathering_step)
    fit(3, models[1], step=gathering_step, micro_batch=2, batch_shares=[1, 3, 1])
    assert_same_model(*models)


def test_the_cure_for_a_derivative_by_weights_is_exact():
    def step(model, batch):
        x, labels = batch
        output = model(x)
        (derivative,) = torch.autograd.grad(mean_loss(output, labels), model[-1].weight, retain_graph=True)
        derivative = nnlo.gather(derivative.expand(len(x), *derivative.shape)).mean(0)
        return dice(*nnlo.gather((output, labels))) / derivative.norm()

    models = [build() for _ in range(2)]
    for workers, model in zip((1, 3), models, strict=True):
        fit(workers, model, step=step)
    assert_same_model(*models)


def test_a_gathered_output_that_no_loss_uses_gets_no_gradient():
    def step(model, batch):
        output, _, labels = nnlo.gather((model[0](batch[0]), model[1](batch[0]), batch[1]))
        return dice(output, labels)

    model = nn.ModuleList([build(), build()])
    fit(3, model, step=step, optimizer=lambda net: torch.optim.AdamW(net.parameters(), 0.1), lr=None)
    assert_same_model(model[1], build())


def test_what_has_no_rows_passes_through_gather(log):
    def step(model, batch):
        others = ["name", None, 0.5, torch.tensor(2.0)]
        output, labels, gathered, _ = nnlo.gather((model(batch[0]), batch[1], others, torch.ones(1)))
        assert all(one is other for one, other in zip(gathered, others, strict=True))
        return dice(output, labels)

    fit(3, build(), step=step)
    assert log.text.count("make it a scalar by .squeeze()") == 1


def masked_step(model, batch):
    mask = batch[1] >= 0
    losses = F.cross_entropy(model(batch[0]), batch[1], reduction="none")
    return {"loss": losses.sum() / mask.sum(), "samples": mask.sum()}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("layer", [Centred, nn.SyncBatchNorm])
@pytest.mark.parametrize("options", [{"loss": nn.CrossEntropyLoss()}, {"step": masked_step}])
def test_samples_without_a_counted_label_still_reach_the_other_parts(layer, options):
    rows = [(x, y if row % 10 < 3 else y * 0 - 100) for row, (x, y) in enumerate(SAMPLES)]
    model, plain = build(layer), build(layer)
    fit(3, model, DataLoader(rows, 10), **options)
    train_plainly(plain, mean_loss, DataLoader(rows, 10))
    assert_same_model(model, plain)


def test_calls_that_cannot_be_matched_end_the_run():
    def step(model, batch):
        output = model(batch[0])
        for _ in range(1 + nnlo.get_worker_info().id):
            output = output + nnlo.gather(output).mean()
        return mean_loss(output, batch[1])

    with pytest.raises(TrainingError, match=r"calls of nnlo\.gather"):
        fit(2, build(), step=step)
