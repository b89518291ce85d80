"""Loaders whose `collate_fn` makes something else of a micro-batch than of the whole batch, and their losses."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence, pad_sequence
from torch.utils.data import DataLoader, default_collate

import nnlo
from tests.support.micro_data import BATCH, X, Y

SEQUENCES = [(X[key : key + 1 + key * 5 % 14], Y[key : key + 1 + key * 5 % 14]) for key in range(2 * BATCH - 8)]
PAIRS = list(zip(X, Y, strict=True))


def pad(samples):
    return pad_sequence([x for x, _ in samples], True), pad_sequence([y for _, y in samples], True, -100)


def pad_with_mask(samples):
    x, y = pad(samples)
    return {"x": x, "y": y, "mask": y >= 0}


def token_loss(output, y):
    return F.cross_entropy(output.flatten(0, 1), y.flatten())


def gathered_tokens(model, batch):
    return token_loss(*nnlo.gather((model(batch[0]), batch[1])))


def masked_tokens(model, batch):
    return {"loss": token_loss(model(batch["x"]), batch["y"]), "samples": batch["mask"].sum()}


def last_position(model, batch):
    """Depends on the padding."""
    return F.cross_entropy(model(batch[0])[:, -1], batch[1][:, 0])


def pad_sorted(samples):
    x, y = pad(sorted(samples, key=lambda sample: -len(sample[1])))
    return {"x": x, "lengths": (y >= 0).sum(1), "y": y[:, 0]}


def pool(model, batch):
    """Fails unless the longest sample fills the padding."""
    mask = torch.arange(batch["lengths"].max()) < batch["lengths"][:, None]
    return (model(batch["x"]) * mask[..., None]).sum(1), batch["y"]


def pooled_mean(model, batch):
    return F.cross_entropy(*pool(model, batch))


def pooled_and_gathered(model, batch):
    return F.cross_entropy(*nnlo.gather(pool(model, batch)))


def gathered_tags(model, batch):
    """Its outputs are as wide as its longest sample, which shows only in the loss."""
    x, y = batch
    packed = pack_padded_sequence(x, (y >= 0).sum(1), batch_first=True, enforce_sorted=False)
    output, _ = pad_packed_sequence(packed._replace(data=model(packed.data)), batch_first=True)
    return F.cross_entropy(*nnlo.gather((output.flatten(0, 1), y.flatten())))


def two_towers(model, batch):
    """Only the second counts on its longest sample. Its samples are sorted, so the first has to gather again."""
    first = nnlo.gather(model(batch["x"][:, 0]))
    second = nnlo.gather(pool(model, batch)[0])
    return F.cross_entropy(first @ second.T, torch.arange(len(first)))


def count(samples):
    return *default_collate(samples), len(samples)


def metered_sum(model, batch):
    x, y, samples = batch
    output = model(x)
    nnlo.gather(output.detach())
    return F.cross_entropy(output, y, reduction="sum") / samples


def number(samples):
    x, _ = default_collate(samples)
    return {"x": x, "other": x.flip(1), "labels": torch.arange(len(x)), "names": [str(y) for _, y in samples]}


def contrast(model, batch):
    assert len(batch["names"]) == len(batch["x"])
    first, second, labels = nnlo.gather((model(batch["x"]), model(batch["other"]), batch["labels"]))
    return F.cross_entropy(first @ second.T, labels)


def by_numbers(model, batch):
    """A mean over samples, which uses the numbers as indices, as for a table of boxes."""
    return model(batch["x"])[batch["labels"]].square().mean()


def centre(samples):
    x, y = default_collate(samples)
    return x - x.mean(0), y


def swap_pairs(samples):
    """Needs an even number of samples, as the mixup of timm does."""
    x, y = default_collate(samples)
    return x + 0.1 * x.view(-1, 2, 6).flip(1).flatten(0, 1), y


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def load(collate, **keywords):
    samples = SEQUENCES if collate in (pad, pad_with_mask, pad_sorted) else PAIRS[: 2 * BATCH]
    return DataLoader(samples, BATCH, collate_fn=collate, **keywords)


#: These train as in plain torch, and get no warning.
EXACT = {
    "padding and a gather": (pad, gathered_tokens),
    "padding and a mask": (pad_with_mask, masked_tokens),
    "sorted samples": (pad_sorted, pooled_mean),
    "a mask of the longest sample": (pad_sorted, pooled_and_gathered),
    "packed tags": (pad, gathered_tags),
    "two towers": (pad_sorted, two_towers),
    "numbered labels": (number, contrast),
    "pairs": (swap_pairs, classify),
}
#: Those of `EXACT` that fail on rows of the whole batch after they have gathered.
FAILING_LATE = ["packed tags", "two towers"]
#: These train as in plain torch only with `collate_whole`.
NEEDING_WHOLE = {
    "a model that reads the padding": (pad, last_position),
    "centred samples": (centre, classify),
}
