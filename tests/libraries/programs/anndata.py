"""Cells of an AnnData, through AnnLoader."""

import anndata
import torch.nn.functional as F
from anndata.experimental import AnnLoader

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure


def step(model, cells):
    return F.cross_entropy(model(cells.X), cells.obs["kind"])


def train(**options):
    x, y = make_samples()
    cells = anndata.AnnData(x.numpy())
    cells.obs["kind"] = y.numpy()
    return fit(make_classifier(), AnnLoader(cells, batch_size=BATCH, shuffle=True), step=step, **options)


measure("anndata's AnnLoader", train)
