"""The scores of a tagger whose batches differ in length; scikit-learn on all real tokens is the reference."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from sklearn import metrics as sk
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from nnlo.model import WholeSetMetric
from nnlo.model.inspect.cross_entropies import TargetRecorder
from nnlo.model.scores.pairing import Pairing, read_label_use

TAGS = 7
GENERATOR = torch.Generator().manual_seed(0)
#: In batches of 4, the second is as long as there are tags, so its shape does not show the axis.
LENGTHS = [9, 3, 12, 5, 7, 2, 6, 7, 3, 2, 4, 3, 20, 8]
TEXTS = [torch.randint(1, 30, (length,), generator=GENERATOR) for length in LENGTHS]
TABLE = torch.randn(30, TAGS, generator=GENERATOR) + 1.5 * F.one_hot(torch.arange(30) % TAGS)
TOKENS = torch.cat(TEXTS)
TRUTH = TOKENS % TAGS
PREDICTED = TABLE[TOKENS].argmax(1)


def pad(texts, ignored=-100):
    return pad_sequence(texts, batch_first=True), pad_sequence([text % TAGS for text in texts], True, ignored)


def pad_to_dict(texts):
    return dict(zip(("input_ids", "labels"), pad(texts), strict=True))


def token_loss(logits, labels, **options):
    return F.cross_entropy(logits.flatten(0, -2), labels.flatten(), **options)


class Tagger(nn.Embedding):
    def __init__(self):
        super().__init__(*TABLE.shape, _weight=TABLE.clone())


class ClassesFirst(Tagger):
    def forward(self, tokens):
        return super().forward(tokens).transpose(1, 2)


class OwnLoss(Tagger):
    def forward(self, input_ids, labels):
        logits = super().forward(input_ids)
        return {"loss": token_loss(logits, labels), "logits": logits}


class NextToken(Tagger):
    def forward(self, input_ids, labels):
        logits = super().forward(input_ids)
        return {"loss": token_loss(logits[:, :-1], labels[:, 1:]), "logits": logits}


def step(model, batch):
    logits = model(batch[0])
    return {"loss": token_loss(logits, batch[1]), "output": logits, "labels": batch[1]}


def flat_step(model, batch):
    return step(model, [batch[0].flatten(), batch[1].flatten()]) | {"samples": (batch[1] != -100).sum()}


def measure(model, collate=pad, texts=TEXTS, **options):
    loader = DataLoader(texts, 4, collate_fn=collate)
    return nnlo.fit(model, loader, loader, optimizer="sgd", lr=1e-12, epochs=1, verbose=False, **options)["epochs"][0]


FORMS = {
    "own loss": (OwnLoss, pad_to_dict, {}),
    "own loss in micro-batches": (OwnLoss, pad_to_dict, {"micro_batch": 3}),
    "function": (Tagger, pad, {"loss": token_loss}),
    "step": (Tagger, pad, {"step": step}),
    "flattening step": (Tagger, pad, {"step": flat_step}),
    "function with classes first": (ClassesFirst, pad, {"loss": lambda *pair: F.cross_entropy(*pair)}),
    "torch's loss": (ClassesFirst, pad, {"loss": nn.CrossEntropyLoss()}),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_validation_scores_all_real_tokens(form):
    model, collate, options = FORMS[form]
    metrics = ["acc", "f1", "top5", "auc", sk.matthews_corrcoef]
    entry = measure(model(), collate, metrics=metrics, **options)
    probabilities = TABLE[TOKENS].double().softmax(1)
    assert entry["val_acc"] == pytest.approx(sk.accuracy_score(TRUTH, PREDICTED))
    assert entry["val_f1"] == pytest.approx(sk.f1_score(TRUTH, PREDICTED, average="macro"))
    assert entry["val_top5"] == pytest.approx(sk.top_k_accuracy_score(TRUTH, probabilities, k=5))
    assert entry["val_auc"] == pytest.approx(sk.roc_auc_score(TRUTH, probabilities, multi_class="ovr"))
    assert entry["val_matthews_corrcoef"] == pytest.approx(sk.matthews_corrcoef(TRUTH, PREDICTED))


@pytest.mark.parametrize("form", ["own loss", "own loss in micro-batches", "flattening step"])
def test_training_has_the_accuracy_of_all_tokens_if_its_loss_counts_them(form):
    model, collate, options = FORMS[form]
    entry = measure(model(), collate, metrics=["acc"], **options)
    assert entry["acc"] == pytest.approx(sk.accuracy_score(TRUTH, PREDICTED))


def ignoring_step(model, batch):
    logits = model(batch[0])
    return {"loss": token_loss(logits, batch[1], ignore_index=0), "output": logits, "labels": batch[1]}


@pytest.mark.parametrize(
    "options",
    [
        {"loss": lambda *pair: token_loss(*pair, ignore_index=0)},
        {"step": ignoring_step},
        {"step": lambda *arguments: ignoring_step(*arguments)["loss"], "validation_step": ignoring_step},
    ],
    ids=["function", "step", "validation_step"],
)
def test_metrics_leave_out_the_label_that_the_cross_entropy_ignores(options):
    real = WholeSetMetric(lambda _, labels: labels.count_nonzero())
    metrics = {"f1": "f1", "real": real} | ({} if "validation_step" in options else {"acc": "acc"})
    entry = measure(Tagger(), partial(pad, ignored=0), metrics=metrics, **options)
    pair = TRUTH[TRUTH != 0], PREDICTED[TRUTH != 0]
    assert entry["val_f1"] == pytest.approx(sk.f1_score(*pair, average="macro"))
    assert entry["val_real"] == len(pair[0])
    if "acc" in metrics:
        assert entry["val_acc"] == pytest.approx(sk.accuracy_score(*pair))


def score_after_first(positions):
    """The accuracy of the outputs at these positions for all labels but the first."""
    truth = torch.cat([text[1:] % TAGS for text in TEXTS])
    return sk.accuracy_score(truth, TABLE[torch.cat([text[positions] for text in TEXTS])].argmax(1))


POSITIONS = pytest.mark.parametrize("positions", [slice(1, None), slice(-1)], ids=["same", "next"])
CROSS_ENTROPIES = {
    "plain": token_loss,
    "temperature": lambda logits, labels: token_loss(logits / 3, labels),
    "log-probabilities": lambda logits, labels: F.nll_loss(logits.log_softmax(2).mT, labels),
    "time first": lambda logits, labels: token_loss(logits.transpose(0, 1), labels.t()),
    "selected": lambda logits, labels: token_loss(logits[labels >= 0], labels[labels >= 0]),
    "padded again": lambda logits, labels: token_loss(F.pad(logits, (0, 0, 0, 1)), F.pad(labels, (0, 1), value=-100)),
}


@POSITIONS
@pytest.mark.parametrize("name", CROSS_ENTROPIES)
def test_a_metric_pairs_outputs_and_labels_as_the_loss_function_does(name, positions):
    def loss(logits, labels):
        return CROSS_ENTROPIES[name](logits[:, positions], labels[:, 1:])

    entry = measure(Tagger(), loss=loss, metrics=["acc"])
    assert entry["val_acc"] == pytest.approx(score_after_first(positions))


@POSITIONS
@pytest.mark.parametrize("micro_batch", [None, 1])
def test_a_metric_pairs_outputs_and_labels_as_the_models_own_loss_does(positions, micro_batch):
    class Model(Tagger):
        def forward(self, input_ids, labels):
            logits = super().forward(input_ids)
            return {"loss": token_loss(logits[:, positions], labels[:, 1:]), "logits": logits}

    entry = measure(Model(), pad_to_dict, metrics=["acc"], micro_batch=micro_batch)
    assert [entry["acc"], entry["val_acc"]] == pytest.approx([score_after_first(positions)] * 2)


def test_the_shift_of_transformers_shows_although_all_scores_are_equal():
    output = torch.zeros(1, 4, TAGS)
    labels = torch.tensor([[-100, 3, 1, 2]])
    with TargetRecorder() as recorder:
        token_loss(output, F.pad(labels, (0, 1), value=-100)[:, 1:])
    assert read_label_use(recorder.calls, output, labels) == (-100, Pairing.NEXT, True)


def test_a_shift_is_followed_with_the_classes_first_and_no_padding():
    def loss(logits, labels):
        return F.cross_entropy(logits[..., :-1], labels[:, 1:])

    texts = TOKENS[:80].view(8, 10)
    entry = measure(ClassesFirst(), texts=list(texts), loss=loss, metrics=["acc"])
    is_right = TABLE[texts[:, :-1]].argmax(2) == texts[:, 1:] % TAGS
    assert entry["val_acc"] == pytest.approx(is_right.double().mean().item())


def test_a_causal_language_model_is_scored_on_the_next_token():
    truth = torch.cat([text[1:] % TAGS for text in TEXTS])
    predicted = TABLE[torch.cat([text[:-1] for text in TEXTS])].argmax(1)
    entry = measure(NextToken(), pad_to_dict, metrics=["acc", "f1"])
    assert entry["acc"] == entry["val_acc"] == pytest.approx(sk.accuracy_score(truth, predicted))
    assert entry["val_f1"] == pytest.approx(sk.f1_score(truth, predicted, average="macro"))


SQUARES = list(TOKENS[: 8 * TAGS].view(8, TAGS))


@pytest.mark.parametrize(("class_axis", "read"), [(None, 1), (1, 1), (-1, -1)])
def test_the_argument_names_an_axis_that_the_shapes_do_not_show(class_axis, read):
    tokens = torch.stack(SQUARES)
    entry = measure(Tagger(), texts=SQUARES, loss=token_loss, metrics=["acc"], class_axis=class_axis)
    expected = (TABLE[tokens].argmax(read) == tokens % TAGS).double().mean().item()
    assert entry["acc"] == pytest.approx(expected)
    assert entry["val_acc"] == pytest.approx(expected)


@pytest.mark.parametrize("texts", [TEXTS[4:8], [*SQUARES, *TEXTS]], ids=["with padding", "with other lengths later"])
def test_a_misread_axis_is_reported_with_the_argument(texts):
    with pytest.raises(OptionsError, match=r"name the axis of the classes, as `?(--class-axis |class_axis=)-1"):
        measure(Tagger(), texts=texts, loss=token_loss, metrics=["acc"])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"loss": nn.CrossEntropyLoss(), "class_axis": 1}, "already says which axis has the classes"),
        ({"loss": lambda *pair: F.cross_entropy(*pair), "class_axis": 1}, "no metric reads `class_axis"),
        ({"class_axis": 2}, "must be 1, or -1 for the last axis, not 2"),
    ],
)
def test_an_axis_without_an_effect_is_refused(options, message):
    with pytest.raises(OptionsError, match=message):
        measure(ClassesFirst(), **options)


@pytest.mark.parametrize(
    ("ignored", "loss", "arguments"),
    [
        (-100, nn.CrossEntropyLoss(), {}),
        (-1, nn.CrossEntropyLoss(ignore_index=-1), {}),
        (-1, partial(F.cross_entropy, ignore_index=-1), {}),
        (-1, lambda output, labels: F.cross_entropy(output, labels.clamp(min=0)), {"ignore_label": -1}),
    ],
)
def test_a_whole_set_is_padded_with_the_ignored_label(ignored, loss, arguments):
    def share_of_hits(output, labels):
        assert output.shape[1:] == (TAGS, labels.shape[1])
        return (output.argmax(1) == labels)[labels != ignored].double().mean()

    metrics = [WholeSetMetric(share_of_hits, **arguments)]
    entry = measure(ClassesFirst(), partial(pad, ignored=ignored), loss=loss, metrics=metrics)
    assert entry["val_share_of_hits"] == pytest.approx(sk.accuracy_score(TRUTH, PREDICTED))


def test_outputs_are_padded_with_zeros_on_every_axis_and_unsigned_labels_are_widened():
    metric = WholeSetMetric(lambda output, labels: (output.tolist(), labels.tolist()))
    metric.update(torch.ones(1, 1, 2), torch.tensor([[200]], dtype=torch.uint8))
    metric.update(torch.ones(1, 2, 1), torch.tensor([[1, 2]], dtype=torch.uint8))
    assert metric.compute() == ([[[1, 1], [0, 0]], [[1, 0], [1, 0]]], [[200, -100], [1, 2]])


def test_a_regression_metric_of_scikit_learn_gets_no_padding():
    def step(model, batch):
        values = model(batch[0]).sum(-1)
        return {"loss": values.mean(), "output": values, "labels": batch[0].float()}

    with pytest.raises(OptionsError, match="metric 'r2_score'"):
        measure(Tagger(), step=step, metrics=[sk.r2_score])


def test_a_step_may_compute_its_cross_entropies_within_vmap():
    def step(model, batch):
        logits = model(batch[0])
        return {"loss": torch.vmap(F.cross_entropy)(logits, batch[1]).mean(), "output": logits, "labels": batch[1]}

    data = TOKENS, TRUTH
    history = nnlo.fit(Tagger(), data, data, step=step, metrics=["acc"], lr=1e-12, epochs=1, verbose=False)
    assert history["epochs"][0]["val_acc"] == pytest.approx(sk.accuracy_score(TRUTH, PREDICTED))
