"""What `nnlo.evaluate` and `nnlo.predict` know of a prepared loader, without importing the custom loops."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager

import torch

from nnlo.open_loop import OpenLoop


class ShardedLoader(ABC):
    """A loader that yields only one worker's share of the batches."""

    @abstractmethod
    def count_shards(self) -> int:
        """Return the number of workers that share the batches."""

    @abstractmethod
    def get_loop(self) -> OpenLoop:
        """Return the run that has prepared the loader, which may have been closed since."""

    @abstractmethod
    def keep_generators(self) -> AbstractContextManager[None]:
        """Return a context that undoes the loader's draws from generators that the training still needs."""

    @abstractmethod
    def join_shards(self, dtype: torch.dtype, predicts: bool, allows_shard: bool) -> object:
        """Return all workers' samples, as data that the call takes. Reading them does not advance the run.

        Args:
            dtype: The model's dtype.
            predicts: Whether the data are for `nnlo.predict`, which takes fewer kinds of DataLoader.
            allows_shard: Whether to warn, instead of raising, if only this worker's samples can be read.

        Raises:
            OptionsError: If the sampler has no end, or the user's code keeps the other workers' samples from this one.
        """
