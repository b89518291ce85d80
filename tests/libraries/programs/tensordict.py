"""Batches that are TensorDicts, for a TensorDictModule."""

import torch.nn.functional as F
from tensordict import TensorDict
from tensordict.nn import TensorDictModule
from torch.utils.data import DataLoader

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure


def step(model, batch):
    return F.cross_entropy(model(batch)["logits"], batch["labels"])


def train(**options):
    x, y = make_samples()
    data = TensorDict({"inputs": x, "labels": y}, batch_size=[len(x)])
    loader = DataLoader(data, batch_size=BATCH, shuffle=True, collate_fn=lambda batch: batch)
    model = TensorDictModule(make_classifier(), in_keys=["inputs"], out_keys=["logits"])
    return fit(model, loader, step=step, **options)


measure("tensordict", train)
