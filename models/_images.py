"""What the classifiers share that take square images of any size."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from nnlo.errors import OptionsError


def params_from_data(features: Any, labels: Any) -> dict[str, int]:
    """`size`, `channels` and `classes`, as far as the HDF5 datasets of a file show them."""
    params: dict[str, int] = {}
    shape: tuple[int, ...] = getattr(features, "shape", ())
    if len(shape) == 4 and shape[1] == shape[2]:
        params |= {"size": shape[1], "channels": shape[3]}
    if getattr(labels, "ndim", 0) == 2 and labels.shape[1] > 1:
        params["classes"] = labels.shape[1]
    elif "class_names" in features.file:
        params["classes"] = len(features.file["class_names"])
    return params


def as_maps(images: Tensor, size: int, channels: int, dtype: torch.dtype) -> Tensor:
    """Images (N, size, size, channels) as (N, channels, size, size); bytes become numbers from 0 to 1.

    Raises OptionsError, which names the parameters to give, for square images of another form.
    """
    if images.dim() == 4 and images.shape[1] == images.shape[2] and images.shape[2:] != (size, channels):
        raise OptionsError(
            f"the model is for images {(size, size, channels)}, and the data have {tuple(images.shape[1:])}: "
            f"give --model-params size={images.shape[1]},channels={images.shape[3]}"
        )
    maps = images.permute(0, 3, 1, 2)
    return maps.to(dtype) / 255 if maps.dtype == torch.uint8 else maps
