"""A loss over tokens gets the global batch also if each worker has padded its part to another length."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.model.global_batch.token_padding import pad_parts
from nnlo.tensors.gather.joining import Joining
from nnlo.tensors.gather.rows import Parts
from tests.support.split_cases import assert_same_weights
from tests.support.token_losses import LOSSES, Tagging, assert_exact, flat


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", LOSSES)
def test_the_training_is_that_of_plain_torch(name):
    assert_exact(name, VirtualWorld(4))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", ["flat", "summing module"])
@pytest.mark.parametrize(
    "options",
    [{"sample_sizes": None}, {"micro_batch": 2}, {"micro_batch": 1, "sample_sizes": None}, {"gather_loss": True}],
    ids=str,
)
def test_with_other_options(name, options):
    assert_exact(name, VirtualWorld(3), **options)


def test_accumulated_batches_count_by_their_samples():
    loss, _ = LOSSES["flat"]
    task = Tagging()
    weights, _ = task.fit(VirtualWorld(3), loss=loss, sync_every=2)
    assert_same_weights(weights, task.train_plainly(loss, accumulates=2)[0])


class LeftPadded(Tagging):
    def __init__(self):
        super().__init__()
        self.model.padding_idx = 0
        self.model.weight.data[0] = 0

    def collate(self, samples):
        texts, tags = zip(*samples, strict=True)
        return pad_sequence(texts, True, 0, "left"), pad_sequence(tags, True, self.ignored, "left")


def recent_tokens(logits, labels):
    decay = 0.8 ** torch.arange(labels.shape[1], dtype=torch.float64).flip(0)
    return (F.cross_entropy(logits.transpose(1, 2), labels, reduction="none") * decay).sum(1).mean()


@pytest.mark.parametrize("loss", [flat, recent_tokens])
def test_parts_are_padded_on_the_side_of_collate_fn(loss):
    task = LeftPadded()
    weights, history = task.fit(VirtualWorld(3), loss=loss)
    assert_same_weights(weights, task.train_plainly(loss)[0])
    assert not history.get("warnings")


def test_a_shifted_loss_that_reads_outputs_for_the_padding_gets_whole_batches():
    task = LeftPadded()
    weights, history = task.fit(VirtualWorld(3), loss=LOSSES["shifted"][0])
    assert_same_weights(weights, task.train_plainly(LOSSES["shifted"][0])[0])
    assert "differ in more than their first axis" in history["warnings"][0]


def test_labels_that_are_padded_with_a_class_get_no_other_padding():
    def probability(logits, labels):
        return logits.softmax(2).gather(2, labels[..., None]).mean()

    task = Tagging(0)
    task.samples = [*task.samples[6:11], task.samples[1], *task.samples[6:12] * 3]  # one has another length
    weights, history = task.fit(VirtualWorld(3), loss=flat, sample_sizes=None, metrics=[probability])
    assert 0 < history["epochs"][0]["probability"] < 1
    assert_same_weights(weights, task.train_plainly(flat)[0])


def with_z_loss(logits, labels):
    return flat(logits, labels) + logits[labels != -100].logsumexp(1).square().mean()


def mask_by_zero(logits, labels):
    return (flat(logits, labels, reduction="none") * (labels != 0).flatten()).sum() / (labels != 0).sum()


def real_tokens_step(model, batch):
    tokens, labels = batch
    mask = tokens != 0
    logits, labels = nnlo.gather((model(tokens)[mask], labels[mask]))
    return with_z_loss(logits[None], labels[None])


def mean_step(model, batch):
    return {"loss": with_z_loss(model(batch[0]), batch[1]), "samples": (batch[1] != -100).sum()}


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("loss", "ignored"),
    [
        (lambda logits, labels: with_z_loss(logits, labels).sqrt(), -100),
        (flat, 0),
        (lambda logits, labels: flat(logits, labels) + flat(logits, labels.clamp(min=0)), -100),
    ],
)
def test_a_loss_that_padding_could_change_gets_cures_that_go_with_sample_sizes(loss, ignored):
    _, history = Tagging(ignored).fit(VirtualWorld(3), loss=loss)
    warning = history["warnings"][0]
    assert "differ in more than their first axis" in warning
    assert "'samples'" in warning and "nnlo.gather((output[mask], labels[mask]))" in warning
    assert "collate_whole" not in warning


@pytest.mark.parametrize(
    ("loss", "ignored"),
    [(with_z_loss, -100), (mask_by_zero, 0), (lambda logits, labels: flat(logits, labels - 1, ignore_index=-1), 0)],
)
def test_means_over_the_tokens_of_parts_that_cannot_be_joined_count_by_their_divisors(loss, ignored):
    tagging = Tagging(ignored)
    weights, history = tagging.fit(VirtualWorld(3), loss=loss)
    assert "warnings" not in history
    torch.testing.assert_close(weights, tagging.fit(VirtualWorld(2), loss=loss)[0])


def test_a_sum_over_parts_that_cannot_be_joined_is_added():
    def loss(logits, labels):
        return F.mse_loss(logits[labels > 0][:, 0], labels[labels > 0].double(), reduction="sum")

    task = Tagging(0)
    weights, history = task.fit(VirtualWorld(3), loss=loss)
    assert_same_weights(weights, task.train_plainly(loss)[0])
    assert "warnings" not in history


def test_micro_batches_that_are_padded_apart_are_refused_with_such_a_cure():
    with pytest.raises(OptionsError, match="gather only the real tokens"):
        Tagging().fit(VirtualWorld(3), loss=flat, micro_batch=2, fixed_micro_batches=True)


def test_without_sample_sizes_such_a_batch_is_collated_whole():
    task = Tagging()
    weights, history = task.fit(VirtualWorld(3), loss=with_z_loss, sample_sizes=None, gather_loss=True)
    assert_same_weights(weights, task.train_plainly(with_z_loss)[0])
    assert "warnings" not in history


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "cure",
    [
        {"step": real_tokens_step},
        {"step": real_tokens_step, "micro_batch": 2},
        {"step": real_tokens_step, "micro_batch": 2, "fixed_micro_batches": True},
        {"step": mean_step},
        {"loss": with_z_loss, "sample_sizes": None, "collate_whole": True},
    ],
    ids=["gather", "gather in micro-batches", "gather in fixed micro-batches", "samples", "collate_whole"],
)
def test_each_cure_is_exact(cure):
    task = Tagging()
    weights, history = task.fit(VirtualWorld(4), **cure)
    assert_same_weights(weights, task.train_plainly(with_z_loss)[0])
    assert not history.get("warnings")


@pytest.mark.parametrize(
    ("output", "labels", "can_join"),
    [((3, 4), (3,), True), ((3, 3), (3,), False), ((2, 4), (3,), False), ((3, 4), (5,), False), ((3,), (3,), False)],
    ids=["both short", "fewer classes", "a shorter prompt", "only the output short", "fewer axes"],
)
def test_parts_are_padded_only_if_outputs_and_labels_lack_the_same_tokens(output, labels, can_join):
    wide = [torch.ones(1, 5, 4), torch.ones(1, 5, dtype=torch.int64)]
    narrow = [torch.ones(2, *output), torch.ones(2, *labels, dtype=torch.int64)]
    assert pad_parts(Parts([wide, narrow], 0, [1, 2], Joining(), [True, True]), -100, [(0, 1)]).can_join == can_join


def test_a_loss_may_compute_its_cross_entropies_within_vmap():
    def loss(logits, labels):
        return torch.vmap(lambda *sample: F.cross_entropy(*sample, reduction="sum"))(logits, labels).mean()

    task = Tagging()
    weights, _ = task.fit(VirtualWorld(3), loss=loss, sample_sizes=None, collate_whole=True)
    assert_same_weights(weights, task.train_plainly(loss)[0])


class Heads(torch.nn.Embedding):
    """Scores tags, each word's head among the words of its sentence, and the sentence's root among them."""

    def forward(self, words):
        hidden = super().forward(words)
        arcs = (hidden @ hidden.mT).masked_fill((words == 0)[:, None], -1e9)
        roots = hidden.sum(2).masked_fill(words == 0, -1e9)
        return {"tags": hidden, "early tags": hidden.tanh(), "arcs": arcs, "roots": roots}


@pytest.mark.parametrize(
    ("head", "label_name", "is_padded"),
    [("arcs", "arcs", False), ("roots", "roots", False), ("early tags", "tags", True)],
)
def test_padding_adds_no_classes_to_a_head_over_positions(head, label_name, is_padded):
    def collate(texts):
        labels = {
            "tags": pad_sequence([text % 4 for text in texts], True, -100),
            "arcs": pad_sequence([text % len(text) for text in texts], True, -100),
            "roots": torch.stack([text.argmax() for text in texts]),
        }
        return pad_sequence(texts, True), (labels["tags"], labels[label_name])

    def loss(outputs, labels):
        pairs = zip((outputs["tags"], outputs[head]), labels, strict=True)
        return sum(F.cross_entropy(scores.flatten(0, -2), y.flatten(), reduction="sum") / len(y) for scores, y in pairs)

    loader = torch.utils.data.DataLoader([text for text, _ in Tagging().samples], 5, collate_fn=collate)
    model = Heads(20, 4).double()
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), 0.02)
    for words, labels in loader:
        optimizer.zero_grad()
        loss(plain(words), labels).backward()
        optimizer.step()
    options = {"optimizer": "sgd", "lr": 0.02, "epochs": 1, "split_batches": True, "verbose": False}
    history = nnlo.fit(model, loader, loss=loss, comm=VirtualWorld(3), **options)
    assert_same_weights(model.weight.detach(), plain.weight.detach())
    assert bool(history.get("warnings")) != is_padded
