"""The model file of the user's program by_the_book.py."""

from __future__ import annotations

from blobs import Net  # from its own folder


def get_model(scale: float = 1.0) -> Net:
    """`Net` whose first weights are `scale` times as large."""
    model = Net()
    model.dense.weight.data *= scale
    return model


def get_name() -> str:
    return "blobs"


def get_train() -> str:
    return "train.txt"


def get_val() -> list[str]:
    return ["val_blobs0.h5"]


def get_features() -> str:
    return "inputs"


def get_labels() -> str:
    return "kind"
