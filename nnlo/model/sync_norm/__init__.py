"""BatchNorm over the global batch: each layer normalises with the statistics of all workers' samples."""

from nnlo.model.sync_norm.layers import SyncNorms, list_norms

__all__ = ["SyncNorms", "list_norms"]
