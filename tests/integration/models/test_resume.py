"""A training on a Dataset with random augmentation, a scheduler and averaged weights resumes to the same bits."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset

import nnlo
from nnlo.comm.virtual import VirtualWorld


class Noisy(Dataset):
    def __init__(self):
        self.x = torch.randn(24, 5, generator=torch.Generator().manual_seed(1))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        return self.x[row] + 0.1 * torch.randn(5), self.x[row, :3].argmax()


class Killed(BaseException):
    pass


class Killer(nnlo.Callback):
    """Ends the job without warning in its fourth epoch, if it is armed."""

    def __init__(self, is_armed):
        self.is_armed = is_armed
        self.epoch = 0

    def on_epoch_begin(self, epoch, logs):
        self.epoch = epoch

    def on_train_batch_end(self, batch, logs):
        if self.is_armed and self.epoch == 3:
            raise Killed


def train(ranks, options, is_killed=False, **checkpoints):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 8), nn.Dropout(0.2), nn.Linear(8, 3))
    history = nnlo.fit(
        model,
        Noisy(),
        Noisy(),
        optimizer=torch.optim.NAdam,
        scheduler=lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=40),
        scheduler_interval="step",
        ema=0.8,
        batch=4,
        epochs=5,
        callbacks=[Killer(is_killed)],
        comm=VirtualWorld(ranks),
        verbose=False,
        **options,
        **checkpoints,
    )
    return model.state_dict(), [(entry["loss"], entry["val_loss"]) for entry in history["epochs"]]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("ranks", "options"), [(2, {}), (3, {"synchronous": True}), (3, {"mode": "allreduce"})])
def test_a_killed_training_resumes_to_the_same_bits(tmp_path, ranks, options):
    expected, losses = train(ranks, options)
    checkpoints = {"checkpoint": tmp_path, "checkpoint_interval": 1}
    with pytest.raises(Killed):
        train(ranks, options, is_killed=True, **checkpoints)
    resumed, resumed_losses = train(ranks, options, restore=tmp_path, **checkpoints)
    torch.testing.assert_close(resumed, expected, atol=0, rtol=0)
    assert resumed_losses == losses
