"""`fit` resumes a loader in the order of the unbroken run, or warns once."""

import pytest
import torch

from tests.support import resumed_loaders as loaders
from tests.support.resumed_loaders import BATCH, EXACT, OTHER_ORDER, SAMPLES, interrupt, resume, train

SPLIT = {"split_batches": True}
#: Within the first epoch; within a later epoch; while the next epoch is read ahead; at the end of an epoch.
STOPS = [2 * BATCH, 2 * SAMPLES + 2 * BATCH, 3 * SAMPLES - BATCH, 2 * SAMPLES]


def assert_resumes_exactly(make_loader, folder, samples, make_resumed=None):
    interrupt(None, make_loader(), folder, samples, **SPLIT)
    weights, texts = resume(None, (make_resumed or make_loader)(), folder, **SPLIT)
    assert torch.equal(weights, train(None, make_loader(), checkpoint=folder / "unbroken", **SPLIT))
    assert texts == []


@pytest.mark.sampled
@pytest.mark.parametrize("samples", STOPS)
@pytest.mark.parametrize("kind", EXACT)
def test_a_resumed_run_equals_the_unbroken_one(kind, samples, tmp_path):
    assert_resumes_exactly(EXACT[kind], tmp_path, samples)


@pytest.mark.parametrize("samples", STOPS)
def test_the_state_replaces_the_seed_of_the_new_loader(samples, tmp_path):
    assert_resumes_exactly(loaders.Stateful, tmp_path, samples, lambda: loaders.Stateful(seed=1))


@pytest.mark.slow
@pytest.mark.parametrize("samples", STOPS)
@pytest.mark.parametrize("has_generator", [False, True])
def test_the_loader_of_torchdata_resumes_exactly(has_generator, samples, tmp_path):
    pytest.importorskip("torchdata")

    def make_loader():
        return loaders.make_torchdata(generator=torch.Generator().manual_seed(1) if has_generator else None)

    assert_resumes_exactly(make_loader, tmp_path, samples)


@pytest.mark.sampled(6)
@pytest.mark.parametrize(("samples", "warnings"), list(zip(STOPS[1:], [1, 1, 0], strict=True)))
@pytest.mark.parametrize("make_loader", [loaders.Counting, loaders.Unsavable, loaders.Refusing, loaders.make_unseeded])
def test_another_order_within_an_epoch_gets_one_warning(make_loader, samples, warnings, tmp_path):
    interrupt(None, make_loader(), tmp_path, samples, **SPLIT)
    _, texts = resume(None, make_loader(), tmp_path, **SPLIT)
    assert [OTHER_ORDER in text for text in texts] == [True] * warnings


def test_an_order_that_differs_from_the_start_gets_no_second_warning(tmp_path):
    interrupt(None, loaders.Counting(seed=0), tmp_path, STOPS[1], **SPLIT)
    _, texts = resume(None, loaders.Counting(seed=1), tmp_path, **SPLIT)
    assert ["another order" in text for text in texts] == [True]
