"""Large batches of files are uploaded from the pinned memory in which they were assembled."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.data.batches.indexed import BatchMemory
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.tensors.staging import HostBlock, Staging
from tests.support.hdf5 import copy_file
from tests.support.large_batches import write_numbered_images

SHAPE = (4, 1 << 15)


@pytest.fixture
def pool(device):
    pool = BatchMemory()
    pool.device = device
    return pool


@pytest.mark.standin
@pytest.mark.parametrize("rows", [slice(None), slice(1, 3)], ids=["whole", "part"])
def test_a_block_is_reused_only_after_its_upload(rows, pool, device, count):
    staging = Staging(device)
    values = torch.rand(SHAPE)
    first = pool.allocate(SHAPE, torch.float32).copy_(values)
    address = first.data_ptr()
    staged = staging.start_batch(first[rows], remembers=False)
    del first
    second = pool.allocate(SHAPE, torch.float32).fill_(2)
    assert second.data_ptr() != address and not count["blocking"]
    assert torch.equal(staging.finish_batch(staged).cpu(), values[rows])
    assert pool.allocate(SHAPE, torch.float32).data_ptr() == address


def test_blocks_are_not_pinned_for_the_cpu_or_without_streams(pool, device, monkeypatch):
    assert not BatchMemory().allocate(SHAPE, torch.float32).is_pinned()
    monkeypatch.delattr(torch.get_device_module(device), "stream")
    assert not pool.allocate(SHAPE, torch.float32).is_pinned()


@pytest.mark.parametrize(("split_batches", "validates"), [(True, False), (False, False), (True, True)])
def test_fit_uploads_from_a_few_pinned_blocks_without_a_copy(split_batches, validates, device, tmp_path, monkeypatch):
    def step(model, batch):
        kept.append(batch)
        return model(batch[0][:, :1]).sum()

    def note_upload(staging, target, host, may_change=True):
        if host.nbytes > 1 << 20 and len(host) == 4:  # the probes take up to three samples
            needs_copy.append(may_change or not host.is_pinned())
        start_upload(staging, target, host, may_change)

    kept, blocks, needs_copy = [], [], []
    start_upload, make_block = Staging._start_upload, HostBlock.__init__
    monkeypatch.setattr("nnlo.data.batches.resident.MOST_SHARE", 0)
    monkeypatch.setattr(Staging, "_start_upload", note_upload)
    monkeypatch.setattr(HostBlock, "__init__", lambda *given: blocks.append(1) or make_block(*given))
    files = write_numbered_images(tmp_path, samples=32, batch=4)
    options = {"batch": 4, "epochs": 3, "split_batches": split_batches, "device": str(device), "verbose": False}
    val_files = list(map(copy_file, files)) if validates else None
    nnlo.fit(nn.Linear(1, 1), files, val_data=val_files, step=step, **options)
    assert len(needs_copy) >= 3 * 8 * (1 + validates)
    assert not any(needs_copy)
    # The stand-in ends no upload of a validation before the host waits for the scores.
    assert len(blocks) <= DEPTH + 4 + 8 * validates
    for x, y in kept:
        assert torch.equal(x.cpu(), y.cpu().float()[:, None].expand(x.shape))
