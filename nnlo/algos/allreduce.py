"""Synchronous data-parallel training: workers average their gradients, and all take the same step.

    all   g = sum b_i g_i / sum b_i;  x <- Opt(x, g)

b_i is the number of samples behind worker i's gradient, so M workers with batch size b step like one process with batch
size M b. With tau batches per update, g_i is their mean weighted by samples, all of them computed at the same x. The
gradient of a single batch, uncompressed or cast to 16 bits, can be reduced in buckets, the first of them while the
backward pass still computes the others (Li et al. 2020, "PyTorch Distributed", arXiv 2006.15704, section 3.2.3).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from nnlo.algos.base import CollectiveAlgorithm, InitContext, MeanGradient, State, SyncEveryOptions
from nnlo.compress.options import CompressOptions
from nnlo.options import option

MIB = 2**20
#: The least size of a bucket by default.
BUCKET_MIB = 1.0


@dataclass(frozen=True, kw_only=True)
class AllreduceOptions(SyncEveryOptions, CompressOptions):
    """Synchronous data parallel (--mode split, allreduce)."""

    reduces = True

    bucket_mib: float | None = option(
        None,
        help="size of the parts of the gradient that are summed while the backward pass is still running; 0: sum "
        "the whole gradient afterwards (default 25 on GPUs, 0 if workers share memory, else 1 to 32, by the hosts)",
        metavar="MIB",
        at_least=0,
    )

    @property
    def bucket_bytes(self) -> int:
        """The size of a bucket; 0 if the gradient is reduced in one piece."""
        mib = BUCKET_MIB if self.bucket_mib is None else self.bucket_mib
        needs_whole = self.codec is not None and (self.feedback or not self.codec.is_cast)
        return 0 if self.sync_every > 1 or needs_whole else math.ceil(mib * MIB)


class Allreduce(MeanGradient, CollectiveAlgorithm):
    """Every worker steps its optimizer with the mean gradient of all workers."""

    sends_gradient = True
    follows_batches = False
    alike = frozenset(("optimizer",))

    def __init__(self, options: AllreduceOptions) -> None:
        super().__init__(options.sync_every)
        self.options = options
        self.codec = options.codec
        self.keeps_missing = self.codec is None
        self.steps_by_optimizer = self.codec is None and type(self) is Allreduce  # a subclass may step otherwise
        self.feedback = options.feedback
        self.bucket_bytes = options.bucket_bytes
        self.asks_for_buckets = options.bucket_mib is not None

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {**self.summing(update), "optimizer": place.build_optimizer(x)}

    def apply(self, x: Tensor, merged: Tensor, state: State) -> None:
        state["optimizer"].step(x, merged)

    def refused(self, x: Tensor, state: State) -> None:
        state["samples"] = 0

    def report(self, state: State) -> dict[str, Any]:
        evaluations = getattr(state.get("optimizer"), "evaluations", 0)
        return {"evaluations": evaluations} if evaluations else {}
