"""Custom loops that gather lists with an item for each sample, on 3 ranks, against the unchanged script."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, running, warnings_of_nnlo
from tests.support.nested_batches import (
    Detector,
    assert_same_batch,
    detection_loader,
    detection_loss,
    make_batch,
    score,
)

test = bodies_test(ranks=(3,), seconds=60, others=())


def train_detector(run, gather, layer=nn.Identity, as_dicts=True, accumulates=False):
    """Returns the weights and the losses of the validation. Both last batches leave a worker a padding batch."""

    def compute_loss(batch):
        return detection_loss(*gather((model(batch[0]), batch[1])))

    model = Detector(layer)
    model, optimizer = run.prepare(model, torch.optim.AdamW(model.parameters(), 0.05, eps=1e-3))
    loader = run.prepare(detection_loader(9, as_dicts=as_dicts))
    val_loader = run.prepare(detection_loader(9, 10, as_dicts), train=False)
    for _ in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            if accumulates:
                run.accumulate(compute_loss, batch)
            else:
                run.backward(compute_loss(batch))
            optimizer.step()
    model.eval()
    with torch.no_grad():
        return model.state_dict(), [compute_loss(batch) for batch in val_loader]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", ["dicts", "tensors", "BatchNorm", "micro-batches"])
def body_a_detector_gets_the_numbers_of_one_process(comm, case):
    plain_layer, layer = (nn.BatchNorm1d, nn.SyncBatchNorm) if case == "BatchNorm" else (nn.Identity, nn.Identity)
    as_dicts = case != "tensors"
    options = {"micro_batch": 2} if case == "micro-batches" else {}
    expected = train_detector(Alone(), lambda value: value, plain_layer, as_dicts)
    with warnings_of_nnlo() as warnings, running(comm, split_batches=True, **options) as run:
        found = train_detector(run, nnlo.gather, layer, as_dicts, accumulates=bool(options))
    torch.testing.assert_close(found, expected, atol=1e-9, rtol=1e-9)
    assert not [text for text in warnings if "PerSample" in text]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", list(range(6)))
def body_random_batches_come_back_with_their_gradients(comm, seed):
    def make_batches(samples, weight):
        return {number: make_batch(number, samples.tolist(), weight) for number in range(3 * seed, 3 * seed + 3)}

    with running(comm, split_batches=True) as run:
        model = nn.Linear(1, 1, bias=False).double()
        loader = DataLoader(torch.arange(7 + seed % 5), 6)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.05), loader)
        for _ in run.epochs(1):
            for own in loader:
                samples, batches = nnlo.gather((own, make_batches(own, model.weight[0, 0])))
                weight = model.weight.detach().clone().requires_grad_()
                expected = make_batches(samples, weight[0, 0])
                assert_same_batch(batches, expected)
                optimizer.zero_grad()
                run.backward(score(batches))
                score(expected).backward()
                torch.testing.assert_close(model.weight.grad, weight.grad)
                optimizer.step()


def body_names_stay_with_their_rows_under_the_scripts_own_sampler(comm):
    data = [(index, f"name {index}") for index in range(12)]
    with running(comm) as run:
        sampler = DistributedSampler(data, run.num_workers, run.worker, shuffle=False)
        loader = run.prepare(DataLoader(data, 2, sampler=sampler), train=False)
        batches = [nnlo.gather(batch) for batch in loader]
    assert [pair for indices, names in batches for pair in zip(indices.tolist(), names, strict=True)] == data
