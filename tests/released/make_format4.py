"""Writes format4/search.tar.xz, once: python -m tests.released.make_format4"""

import shutil
import signal
import tempfile
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn

import nnlo
from nnlo.errors import Preempted
from nnlo.optimize.journal import read_trial_journal

FORMAT4 = Path(__file__).parent / "format4"
X = torch.arange(128.0).reshape(32, 4).sin()
Y = X.sum(1, keepdim=True)


def search(folder, is_preempted=False):
    """A search with two objectives; a signal may stop it when its last trial begins."""

    def build(width):
        if is_preempted and width == 7:
            signal.raise_signal(signal.SIGUSR1)
        return nn.Sequential(nn.Linear(4, width), nn.Linear(width, 1))

    options = {"objectives": ["val_loss", "parameters"], "pruner": "asha:reduction=2", "rank_by": "best", "trials": 5}
    options |= {"points_to_evaluate": [{"width": width} for width in (1, 8, 2, 4, 7)], "hyper_opt": "random"}
    options |= {"loss": "mse", "optimizer": "sgd", "lr": 0.05, "batch": 8, "epochs": 4, "seed": 1, "verbose": False}
    return nnlo.search(build, {"width": (1, 8)}, (X, Y), (X, Y), checkpoint=folder, opt_restore=True, **options)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "search")
        with suppress(Preempted):
            search(folder, is_preempted=True)
        for plot in folder.glob("*.png"):
            plot.unlink()
        print(*read_trial_journal(folder).trials, sep="\n")
        shutil.make_archive(str(FORMAT4 / "search"), "xztar", scratch, "search")
