"""A run goes on as it began, also where a later release does otherwise. Stored keys tell the releases apart."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from nnlo.algos.easgd import Easgd
from nnlo.algos.gem import Gem

#: Fingerprints have always had these options for every mode, also for a custom mode that declares nothing.
OPTIONS_OF_ALL_MODES = (*Easgd.must_agree, *Gem.must_agree)
SEEDED_BATCHES = "seeded_batches"
EXACT_VAL_BATCHES = "exact_val_batches"
#: Whether the shuffle buffer may grow. The folder of an experiment stores this mark too.
GROWING_BUFFER = "growing_buffer"
WHOLE_PIPELINE = "whole_pipeline"
#: Marks a record whose master has let its running statistics follow every batch. 0.13.0 and earlier averaged them.
FOLLOWS_BATCHES = "follows_batches"


class EarlierRun(NamedTuple):
    """What a job keeps of the run, search or experiment that it continues. The defaults are those of a new one.

    Attributes:
        seeds_batches: Whether a `PyDataset` is shuffled by the seed; False if the run began with 0.4.0 or earlier.
        enlarges_val_batches: Whether the run began with 0.9.0 or earlier, which validated files in larger batches.
        grows_buffer: Whether the default shuffle buffer may grow for long stretches. False in a search or an experiment
            that began with 0.11.0 or earlier, so that its remaining runs get the order that they would have had.
        loss_gets: The `LossRule.decision` of the run.
        digest: Its `Layout.digest`, if there is such a run.
        keeps_pipeline: Whether a pipelined worker keeps its last update at a stop, and a single one its own buffers.
            False only in the replay of a record from 0.12.0 or earlier, which fixes the messages and the buffers.
    """

    seeds_batches: bool = True
    enlarges_val_batches: bool = False
    grows_buffer: bool = True
    loss_gets: str = "none"
    digest: str | None = None
    keeps_pipeline: bool = True

    def mark(self, has_py_dataset: bool) -> dict[str, bool]:
        """The keys that a run's fingerprint and a search's settings store, and that `follow` looks for."""
        keys = {SEEDED_BATCHES: has_py_dataset and self.seeds_batches, EXACT_VAL_BATCHES: not self.enlarges_val_batches}
        return {key: True for key, is_stored in keys.items() if is_stored}

    def follow(self, stored: Mapping[str, Any], has_py_dataset: bool, has_global_batch: bool = False) -> EarlierRun:
        """Take over what the fingerprint of a run, or the settings of a search, say of its beginning."""
        earlier = self._replace(digest=stored.get("digest"), enlarges_val_batches=EXACT_VAL_BATCHES not in stored)
        if has_py_dataset:
            earlier = earlier._replace(seeds_batches=SEEDED_BATCHES in stored)
        if has_global_batch:
            # Releases before 0.4.0 stored neither key, and gathered no loss. 0.4.0 stored no decision.
            decision = stored.get("loss_gets", "none") if "may_gather_loss" in stored else "part"
            earlier = earlier._replace(loss_gets=decision)
        return earlier
