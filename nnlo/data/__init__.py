"""Data loading: files and file lists, the sample order, the batch scheduler, and loaders that yield tensors."""

from nnlo.data.base import Data
from nnlo.data.h5 import H5Data
from nnlo.data.sources import as_data, names_files

__all__ = ["Data", "H5Data", "as_data", "names_files"]
