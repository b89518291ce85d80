"""The search behind format4/search.tar.xz."""

from pathlib import Path

import torch
from torch import nn

import nnlo

FORMAT4 = Path(__file__).parent / "format4"
X = torch.arange(128.0).reshape(32, 4).sin()
Y = X.sum(1, keepdim=True)


def search(folder):
    """A search with two objectives. A signal has stopped the stored one when its last trial began."""

    def build(width):
        return nn.Sequential(nn.Linear(4, width), nn.Linear(width, 1))

    options = {"objectives": ["val_loss", "parameters"], "pruner": "asha:reduction=2", "rank_by": "best", "trials": 5}
    options |= {"points_to_evaluate": [{"width": width} for width in (1, 8, 2, 4, 7)], "hyper_opt": "random"}
    options |= {"loss": "mse", "optimizer": "sgd", "lr": 0.05, "batch": 8, "epochs": 4, "seed": 1, "verbose": False}
    return nnlo.search(build, {"width": (1, 8)}, (X, Y), (X, Y), checkpoint=folder, opt_restore=True, **options)
