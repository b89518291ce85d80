"""Data loading: files and file lists, the sample order, the batch scheduler, and loaders that yield tensors."""

from nnlo.data.base import Data
from nnlo.data.h5 import H5Data

__all__ = ["Data", "H5Data"]
