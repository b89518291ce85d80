"""Whole volumes with random transforms, and patches from a Queue."""

import random

import torch
import torch.nn.functional as F
import torchio as tio

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure


def make_subjects():
    subjects = []
    for volume, label in zip(*make_samples(1, 3, 3, 3), strict=True):
        subjects.append(tio.Subject(scan=tio.ScalarImage(tensor=volume), label=int(label)))
    return tio.SubjectsDataset(subjects, transform=tio.RandomNoise())


def step(model, batch):
    return F.cross_entropy(model(batch["scan"][tio.DATA]), torch.as_tensor(batch["label"]))


def train(**options):
    loader = tio.SubjectsLoader(make_subjects(), batch_size=BATCH, shuffle=True)
    return fit(make_classifier(27), loader, step=step, **options)


def train_on_patches(**options):
    random.seed(0)
    queue = tio.Queue(
        make_subjects(), max_length=16, samples_per_volume=1, sampler=tio.UniformSampler(2), num_workers=0
    )
    return fit(make_classifier(8), tio.SubjectsLoader(queue, batch_size=BATCH), step=step, **options)


measure("TorchIO's SubjectsDataset", train)
measure("TorchIO's Queue", train_on_patches)
