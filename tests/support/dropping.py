"""Loaders whose `collate_fn` drops corrupt samples, which come only after the batches that `fit` tries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, default_collate

from tests.support.split_cases import Stream

BATCH = 8
#: One sample; then all that the first worker of two or three gets; and all but one of the short last batch.
CORRUPT = {42, 48, 49, 50, 51, 56, 58, 59, 60}


def make_samples() -> list[Any]:
    """Two features and labels, so that a part of two samples has an axis of its size whatever is left of it."""
    torch.manual_seed(0)
    x, y = torch.randn(2, 61, 2, dtype=torch.float64)
    x[list(CORRUPT)] = torch.nan
    return list(zip(x, y, strict=True))


def build_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Linear(2, 2, dtype=torch.float64)


def name_sides(samples: list[Any]) -> Any:
    return dict(zip("xy", default_collate(samples), strict=True))


def repeat(join: Callable[[list[Tensor]], Tensor]) -> Callable[[list[Any]], Any]:
    return lambda samples: {name: join([side, -side]) for name, side in name_sides(samples).items()}


FORMS: dict[str, Callable[[list[Any]], Any]] = {
    "pair": default_collate,
    "dict": name_sides,
    "None for nothing": lambda samples: name_sides(samples) if samples else None,
    "two views": repeat(torch.cat),
    "time first": repeat(torch.stack),
    "lists": lambda samples: {"x": [x for x, _ in samples], "y": [y for _, y in samples]},
}


class Filter(NamedTuple):
    form: str

    def __call__(self, samples: list[Any]) -> Any:
        return FORMS[self.form]([sample for sample in samples if not sample[0].isnan().any()])


def load(form: str, is_stream: bool = False, **options: Any) -> DataLoader[Any]:
    samples = make_samples()
    return DataLoader(Stream(samples) if is_stream else samples, BATCH, collate_fn=Filter(form), **options)


def compute_loss(model: nn.Module, batch: Any) -> Tensor:
    sides = batch.values() if isinstance(batch, dict) else batch
    x, y = (torch.stack(side) if isinstance(side, list) else side for side in sides)
    return F.mse_loss(model(x), y)
