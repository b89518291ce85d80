"""A U-Net with BatchNorm on MetaTensors, with random transforms and the Dice loss."""

import random
from functools import partial

from monai.data import DataLoader, Dataset, MetaTensor
from monai.losses import DiceLoss
from monai.networks.nets import UNet
from monai.transforms import Compose, RandFlipd, RandGaussianNoised

from tests.libraries.harness import BATCH, fit, make_samples, measure, show_need


class SeededDataset(Dataset):
    def __getitem__(self, index):
        self.transform.set_random_state(random.getrandbits(32))
        return super().__getitem__(index)


def train(dataset_class, **options):
    images, _ = make_samples(1, 4, 4)
    scans = [{"image": MetaTensor(image), "label": MetaTensor((image > 0).float())} for image in images]
    transform = Compose([RandFlipd(["image", "label"], prob=0.5), RandGaussianNoised("image", prob=0.5)])
    transform.set_random_state(0)
    loader = DataLoader(dataset_class(scans, transform), batch_size=BATCH, shuffle=True)
    model = UNet(2, 1, 1, channels=(2, 4), strides=(2,), norm="batch", act=("relu", {"inplace": True}))
    return fit(model, loader, loss=DiceLoss(sigmoid=True), **options)


measure("MONAI, MetaTensor", partial(train, SeededDataset))
show_need(partial(train, Dataset))
