"""Windows of a zarr store, as ready batches in a shuffled order."""

import xarray as xr
import xbatcher
from torch.utils.data import DataLoader
from xbatcher.loaders.torch import MapDataset

from tests.libraries.harness import BATCH, fit, make_classifier, make_samples, measure, write_once


def write():
    x, y = make_samples(2, 3)
    fields = xr.Dataset({"pressure": (("time", "lat", "lon"), x.numpy()), "rain": ("time", y.numpy())})
    fields.to_zarr("weather.zarr", consolidated=False)


def train(**options):
    fields = xr.open_zarr("weather.zarr", consolidated=False, chunks=None)
    inputs = xbatcher.BatchGenerator(fields["pressure"], input_dims={"time": BATCH, "lat": 2, "lon": 3})
    labels = xbatcher.BatchGenerator(fields["rain"], input_dims={"time": BATCH})
    loader = DataLoader(MapDataset(inputs, labels), batch_size=None, shuffle=True)
    return fit(make_classifier(), loader, **options)


write_once(write)
measure("xbatcher with xarray and zarr", train)
