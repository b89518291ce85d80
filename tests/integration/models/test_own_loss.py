"""A model's own loss trains as in a plain loop on three workers with unequal parts, or gets a warning with a cure."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.hard_programs import WHOLE

pytest.importorskip("transformers")

from tests.integration.models import tasks

pytestmark = pytest.mark.slow


def sweep(*cases):
    return [pytest.param(case, marks=pytest.mark.sweep) for case in cases]


EXACT = [
    tasks.masked_lm_that_selects_tokens,
    tasks.question_answering,
    tasks.ctc,
    tasks.pretraining,
    tasks.masked_image_modeling,
    *sweep(tasks.causal_lm, tasks.masked_lm, tasks.seq_to_seq_lm, tasks.experts, tasks.experts_with_two_stacks),
    *sweep(tasks.sequence_classification, tasks.sequence_regression, tasks.token_classification),
    *sweep(tasks.multiple_choice, tasks.next_sentence_prediction, tasks.document_question_answering),
    *sweep(tasks.table_question_answering, tasks.visual_question_answering, tasks.image_text_to_text),
    *sweep(tasks.image_classification, tasks.video_classification, tasks.pose_estimation),
    *sweep(tasks.masked_autoencoder, tasks.causal_image_modeling),
    *sweep(tasks.audio_classification, tasks.audio_frame_classification, tasks.audio_xvector),
    *sweep(tasks.speech_seq_to_seq, tasks.text_to_waveform),
    *sweep(tasks.time_series_classification, tasks.time_series_regression, tasks.time_series_prediction),
    *sweep(tasks.question_answering_beyond_the_text, tasks.semantic_segmentation_with_void_pixels),
    *sweep(tasks.ctc_with_a_sum, tasks.transducer),
]
#: The losses that the gathered batch cures. The others have lists of labels, or BatchNorm.
CURED = [
    tasks.experts_with_load_balancing,
    *sweep(tasks.zero_shot_image_classification),
]
WARNED = [
    *CURED,
    *sweep(tasks.object_detection, tasks.zero_shot_object_detection, tasks.depth_estimation),
    *sweep(tasks.image_segmentation, tasks.instance_segmentation, tasks.text_to_spectrogram),
]


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def as_vector(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def train(model, *batches, workers=3, **options):
    """Return the error of `fit` as a share of a plain loop's way, and the warnings about the loss."""
    start = as_vector(model)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        plain(**copy.deepcopy(batch))["loss"].backward()
        optimizer.step()
    samples = [{key: rows[row] for key, rows in batch.items()} for batch in batches for row in range(tasks.SAMPLES)]
    loader = DataLoader(samples, tasks.SAMPLES, collate_fn=tasks.collate)
    options |= {"optimizer": "sgd", "lr": 0.1, "epochs": 1, "mode": "allreduce", "split_batches": True}
    history = nnlo.fit(model, loader, comm=VirtualWorld(1 + workers), verbose=False, **options)
    error = (as_vector(model) - as_vector(plain)).norm() / (as_vector(plain) - start).norm()
    return float(error), [text for text in history.get("warnings", []) if "mean over" in text or WHOLE in text]


def assert_exact(model, *batches, **options):
    error, warnings = train(model, *batches, **options)
    assert error < 1e-5
    assert not warnings


def assert_warned(model, *batches, **options):
    error, warnings = train(model, *batches, **options)
    assert (error > 1e-5) == ("micro_batch" in options)
    assert len(warnings) == 1
    assert "nnlo.gather((output, labels))" in warnings[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("task", EXACT)
def test_a_sum_of_means_is_exact(task):
    assert_exact(*task())


@pytest.mark.sweep
def test_a_model_with_batch_norm_is_exact_if_that_is_synchronised():
    assert_exact(*tasks.semantic_segmentation(), sync_batchnorm=True)


@pytest.mark.parametrize("task", WARNED)
def test_another_loss_is_computed_whole_with_one_warning(task):
    assert_warned(*task())


@pytest.mark.sweep
def test_a_loss_on_random_points_is_computed_whole_too():
    [warning] = train(*tasks.universal_segmentation())[1]
    assert WHOLE in warning


@pytest.mark.parametrize("task", CURED)
def test_the_gathered_batch_is_a_cure(task):
    assert_exact(*task(), step=lambda model, batch: model(**nnlo.gather(batch)).loss)


def test_gathered_outputs_are_a_cure():
    def step(model, batch):
        output = model(batch["input_ids"])
        words, labels = nnlo.gather((output.prediction_logits, batch["labels"]))
        pairs, pair_labels = nnlo.gather((output.seq_relationship_logits, batch["next_sentence_label"]))
        return F.cross_entropy(words.flatten(0, 1), labels.flatten()) + F.cross_entropy(pairs, pair_labels)

    assert_exact(*tasks.pretraining(), step=step)


def test_the_divisor_is_a_cure_for_a_masked_mean():
    def step(model, batch):
        return {"loss": model(**batch).loss, "samples": batch["bool_masked_pos"].sum()}

    assert_exact(*tasks.masked_image_modeling(), step=step)


@pytest.mark.parametrize("micro_batch", [None, 1])
def test_an_answer_beyond_the_text_counts_in_a_late_batch(micro_batch):
    model, first = tasks.question_answering()
    assert_exact(model, first, tasks.answers(), tasks.answers(beyond=[4]), micro_batch=micro_batch)


class MaskedRegression(nn.Linear):
    """Its loss has a masked mean in training mode only, which is too small to show in the loss's value."""

    def __init__(self):
        super().__init__(tasks.LENGTH, tasks.LENGTH, dtype=torch.float64)
        self.head = nn.Linear(tasks.LENGTH, tasks.LENGTH, dtype=torch.float64)

    def forward(self, x, mask):
        loss = 100 + super().forward(x).square().mean()
        if self.training:
            loss = loss + 0.01 * self.head(x)[mask].square().mean()
        return {"loss": loss}


def test_a_small_term_of_training_mode_counts_in_parts_of_one_and_is_noticed_in_micro_batches():
    batch = {"x": tasks.floats(tasks.LENGTH), "mask": tasks.first()}
    assert_exact(MaskedRegression(), batch, workers=8)
    assert_warned(MaskedRegression(), batch, micro_batch=2)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_dropout_before_a_head_of_zeros_raises_no_false_alarm(dtype):
    """As with a fresh adapter, the loss is the same under any seed, and the gradient is not."""
    model, batch = tasks.token_classification()
    model.dropout.p = 0.5
    nn.init.zeros_(model.classifier.weight)
    assert not train(model.to(dtype), batch)[1]
