"""`nnlo.predict` and `nnlo.evaluate` within a custom loop change neither its random numbers nor its weights."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import nnlo
from tests.support.loops import classify, dataset, network, plain_sgd, running

SAMPLES = dataset(12)
X = SAMPLES.tensors[0]


def sample_outputs(model):
    return nnlo.predict(model, X, step=lambda model, x: F.dropout(model(x)))


class Noisy(Dataset):
    def __init__(self):
        self.generator = torch.Generator().manual_seed(2)

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        x, y, _ = SAMPLES[index]
        return x + torch.randn(6, generator=self.generator), y


def train(look, samples=SAMPLES):
    with running(seed=1) as run:
        model = network(nn.Dropout())
        model, optimizer, loader = run.prepare(model, plain_sgd(model), DataLoader(samples, 4))
        for batch in loader:
            optimizer.zero_grad()
            run.backward(classify(model, batch))
            optimizer.step()
            look(model, loader)
    return model.state_dict()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(X)


@pytest.mark.parametrize("data", [Stream(), DataLoader(Stream(), 4), DataLoader(X, 4, shuffle=True), X])
def test_the_training_keeps_its_random_numbers(data):
    looked = train(lambda model, _: nnlo.predict(model, data))
    torch.testing.assert_close(looked, train(lambda *_: None), rtol=0, atol=0)


@pytest.mark.parametrize("is_prepared", [True, False])
@pytest.mark.parametrize("call", [nnlo.evaluate, nnlo.predict])
def test_the_training_data_keep_the_state_of_their_generator(call, is_prepared):
    looked = train(lambda model, loader: call(model, loader if is_prepared else loader.dataset), Noisy())
    torch.testing.assert_close(looked, train(lambda *_: None, Noisy()), rtol=0, atol=0)


def test_other_data_with_a_generator_give_new_samples_in_each_call():
    model = network()
    samples = Noisy()
    with running() as run:
        run.prepare(DataLoader(Noisy(), 4))
        assert not torch.equal(nnlo.predict(model, samples), nnlo.predict(model, samples))


def test_calls_draw_the_numbers_that_they_draw_outside_a_loop():
    model = network()
    torch.manual_seed(1)
    expected = [sample_outputs(model) for _ in range(3)]
    with running():
        torch.manual_seed(1)
        torch.testing.assert_close([sample_outputs(model) for _ in range(3)], expected, rtol=0, atol=0)
    assert not torch.equal(expected[0], expected[1])


def test_a_seed_repeats_a_random_prediction():
    model = network()
    outputs = []
    with running():
        for _ in range(2):
            torch.manual_seed(7)
            outputs.append(sample_outputs(model))
    assert torch.equal(*outputs)


@pytest.mark.parametrize("rows", [100_000, 4])
def test_what_forward_writes_to_the_weights_is_undone(rows):
    model = nn.Embedding(rows, 4, max_norm=0.1)
    before = model.weight.clone()
    with running():
        outputs = nnlo.predict(model, torch.arange(4), batch=2)
    assert outputs.norm(dim=1).max() < 0.11
    assert torch.equal(model.weight, before)
