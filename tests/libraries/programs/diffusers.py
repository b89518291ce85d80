"""A small denoising U-Net, whose noise and timesteps come from the dataset."""

import torch
import torch.nn.functional as F
from diffusers import DDPMScheduler, UNet2DModel
from torch.utils.data import Dataset

from tests.libraries.harness import BATCH, fit, make_samples, measure, show_need

IMAGES, _ = make_samples(1, 4, 4)
SCHEDULER = DDPMScheduler(num_train_timesteps=50)


class NoisyImages(Dataset):
    def __len__(self):
        return len(IMAGES)

    def __getitem__(self, index):
        return IMAGES[index], torch.randn(1, 4, 4), torch.randint(50, ())


def step(model, batch):
    images, noise, timesteps = batch
    return F.mse_loss(model(SCHEDULER.add_noise(images, noise, timesteps), timesteps).sample, noise)


def step_with_own_noise(model, images):
    return step(model, (images, torch.randn_like(images), torch.randint(50, (len(images),))))


def train(data, **options):
    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [8]}
    model = UNet2DModel(4, in_channels=1, out_channels=1, layers_per_block=1, norm_num_groups=2, **blocks)
    return fit(model, data, batch=BATCH, **options)


measure("diffusers", lambda **options: train(NoisyImages(), step=step, **options))
show_need(lambda **options: train(IMAGES, step=step_with_own_noise, **options))
