"""In `fit`, steps and losses get the lists of the global batch, with an item for each sample."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support import batch_losses
from tests.support.batch_losses import SAMPLES, assert_same_model, build, dice, train_plainly
from tests.support.nested_batches import (
    Detector,
    assert_same_batch,
    detection_loader,
    detection_loss,
    make_batch,
    score,
)

pytestmark = pytest.mark.slow


def fit(workers, model, data, **options):
    return batch_losses.fit(VirtualWorld(1 + workers), model, data, **options)


def step(model, batch):
    return detection_loss(*nnlo.gather((model(batch[0]), batch[1])))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", ["step", "loss"])
@pytest.mark.parametrize(("workers", "options"), [(3, {}), (2, {"micro_batch": 3}), (1, {"micro_batch": 4})])
def test_a_detector_trains_and_validates_as_in_plain_torch(way, workers, options, caplog):
    model, plain = Detector(), Detector()
    loader = detection_loader(12)  # the last batch has 2 samples
    options = options | {way: step if way == "step" else detection_loss}
    last = fit(workers, model, loader, val_data=detection_loader(7), **options)["epochs"][-1]
    assert last["loss"] == pytest.approx(train_plainly(plain, detection_loss, loader), abs=1e-9)
    assert_same_model(model, plain)
    validation = [detection_loss(plain(x), y).item() for x, y in detection_loader(7)]
    assert last["val_loss"] == pytest.approx(sum(validation) / 2, abs=1e-9)
    assert "PerSample" not in caplog.text


def box_loss(output, boxes):
    return sum((row - own).square().sum() for row, own in zip(output, boxes, strict=True)) / sum(map(len, boxes))


def load_boxes(counts, size):
    generator = torch.Generator().manual_seed(0)
    samples = [torch.randn(1 + count, 4, generator=generator, dtype=torch.float64) for count in counts]
    return DataLoader(samples, size, collate_fn=lambda own: (torch.stack([s[0] for s in own]), [s[1:] for s in own]))


def test_labels_with_one_box_for_each_image_are_not_taken_for_one_sample():
    loader = load_boxes([2, 1, 3, 5] * 3 + [1] * 12, 12)
    model, plain = (nn.Linear(4, 4).double() for _ in range(2))
    plain.load_state_dict(model.state_dict())
    fit(3, model, loader, loss=box_loss)
    train_plainly(plain, box_loss, loader)
    assert_same_model(model, plain)


def test_a_validation_in_micro_batches_remembers_that_a_list_holds_samples():
    def gathering_step(model, batch):
        return box_loss(*nnlo.gather((model(batch[0]), batch[1])))

    val_loader = load_boxes([2, 1, 4, 5, 1, 2] + [2] * 6, 6)
    model = nn.Linear(4, 4).double()
    history = fit(1, model, load_boxes([2, 1, 4] * 2, 6), val_data=val_loader, step=gathering_step, micro_batch=3)
    expected = sum(box_loss(model(x), boxes).item() for x, boxes in val_loader) / 2
    assert history["epochs"][-1]["val_loss"] == pytest.approx(expected, abs=1e-9)


def test_a_step_with_its_own_optimizer_gathers_lists_while_a_worker_has_no_samples():
    def manual_step(model, batch, optimizers):
        loss = step(model, batch)
        optimizers.zero_grad()
        loss.backward()
        optimizers.step()
        return loss

    model, plain = Detector(), Detector()
    fit(
        3,
        model,
        detection_loader(9),
        step=manual_step,
        optimizer=lambda net: torch.optim.SGD(net.parameters(), 0.05),
        lr=None,
    )
    train_plainly(plain, detection_loss, detection_loader(9))
    assert_same_model(model, plain)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("workers", [1, 2, 3, 4])
@pytest.mark.parametrize("micro_batch", [None, 1])
def test_a_step_gets_random_batches_back(workers, micro_batch):
    """The batches have parts of 2 samples, and then of 2, 1 and none."""
    size = 2 * workers
    loader = DataLoader(torch.arange(size + min(3, size - 1)), size)

    def make_batches(samples, weight):
        return {seed: make_batch(seed, samples.tolist(), weight) for seed in range(4 * workers, 4 * workers + 4)}

    def gathering_step(model, samples):
        samples, batches = nnlo.gather((samples, make_batches(samples, model.weight[0, 0])))
        assert_same_batch(batches, make_batches(samples, model.weight[0, 0]))
        return score(batches)

    model, plain = (nn.Linear(1, 1, bias=False).double() for _ in range(2))
    plain.load_state_dict(model.state_dict())
    options = {"micro_batch": micro_batch} if micro_batch else {}
    fit(workers, model, loader, step=gathering_step, epochs=1, **options)
    optimizer = torch.optim.SGD(plain.parameters(), 0.05)
    for samples in loader:
        optimizer.zero_grad()
        score(make_batches(samples, plain.weight[0, 0])).backward()
        optimizer.step()
    assert_same_model(model, plain)


@pytest.mark.parametrize(("workers", "options"), [(2, {}), (1, {"micro_batch": 4})])
@pytest.mark.parametrize("container", [tuple, list])
def test_as_many_tasks_as_samples_train_in_a_tuple_and_get_a_warning_in_a_list(container, workers, options):
    def task_loss(output, y):
        errors = nnlo.gather(container((output - y)[y[:, task] > -0.5, task] for task in range(4)))
        return sum(error.square().sum() / max(1, len(error)) for error in errors)

    x, y = torch.randn(2, 16, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    loader = DataLoader(torch.utils.data.TensorDataset(x, y), 8)
    model, plain = (nn.Linear(4, 4).double() for _ in range(2))
    plain.load_state_dict(model.state_dict())
    history = fit(workers, model, loader, step=lambda model, batch: task_loss(model(batch[0]), batch[1]), **options)
    assert ("gathered list" in str(history.get("warnings"))) == (container is list)
    if container is tuple:
        assert not history.get("warnings")
        train_plainly(plain, task_loss, loader)
        assert_same_model(model, plain)


class TwoOutputs(nn.Sequential):
    def forward(self, x):
        return [super().forward(x), super().forward(x.flip(1))]


@pytest.mark.parametrize(("size", "warnings"), [(4, 1), (8, 0)])
@pytest.mark.parametrize("way", ["step", "loss"])
def test_a_list_of_fields_stays_one_in_parts_of_as_many_samples(way, size, warnings, caplog):
    def loss(outputs, labels):
        first, second = outputs
        return dice(first, labels) * dice(second, labels)

    options = {"step": lambda model, batch: loss(*nnlo.gather((model(batch[0]), batch[1])))}
    loader = DataLoader(torch.utils.data.Subset(SAMPLES, range(12)), size)
    model, plain = TwoOutputs(*build()), TwoOutputs(*build())
    fit(2, model, loader, **options if way == "step" else {"loss": loss})
    train_plainly(plain, loss, loader)
    assert_same_model(model, plain)
    assert caplog.text.count("nnlo.PerSample") == warnings
