"""The loader of `fit` for split batches of a stream whose samples the user's `collate_fn` joins."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from nnlo.data.base import check_batches
from nnlo.data.batches.stream_parts import PartCollation, StreamPart, take_all_rows
from nnlo.data.datasets.loader import join_collations
from nnlo.data.datasets.reading import Reading
from nnlo.data.datasets.wrappers import IterableData
from nnlo.data.loader import EMPTY_PART, Batch, RewindingGeneratorLoader, make_batch, mix_seed
from nnlo.data.order.replay_check import OF_SAMPLES
from nnlo.observer import Observer


@dataclass(eq=False)
class StreamPartsLoader(RewindingGeneratorLoader):
    """Runs the whole stream, and collates this worker's samples of each batch; all of them if it has no `cut`.

    A loader process is asked for a batch some batches ahead, and cuts it by the shares of that moment on all workers.
    """

    data: IterableData
    reading: Reading = field(kw_only=True)
    digest_kind = OF_SAMPLES

    def read(self, epoch: int, k: int) -> Batch | None:
        self._place = (epoch, k)
        return super().read(epoch, k)

    def cancel_read_ahead(self) -> None:
        if self.data.processes.count:  # which have cut the next batches for the old group of workers
            self._epoch = None

    def _generate(self, epoch: int) -> Iterator[StreamPart]:
        def plan_collation(number: int) -> PartCollation:
            assert self.epoch_seed is not None
            choose_rows = partial(copy.deepcopy(self.cut).rows, *self._place) if self.cut else take_all_rows
            return PartCollation(choose_rows, self.reading, mix_seed(self.epoch_seed(epoch), number), self.keeps_whole)

        return self.data.generate_parts(plan_collation)

    def _describe(self, part: StreamPart) -> tuple[Any, Any]:
        return part.digested

    def _make_batch(self, part: StreamPart) -> Batch:
        if Observer.current and self.cut:  # a loader process cannot tell it
            Observer.current.see_cut(self._place, part.rows, part.samples)
        batch = EMPTY_PART if part.collated is None else self._join(part.collated, part.rows)
        if collate_whole := part.collate_whole:
            return replace(batch, make_whole=lambda: self._join(collate_whole(), take_all_rows(part.samples)))
        return batch

    def _join(self, collated: Any, rows: slice) -> Batch:
        return join_collations(collated, self.reading, rows.stop - rows.start, rows.start, self._adopt)

    def _adopt(self, collated: Any, samples: int) -> Batch:
        x, y = next(check_batches(self.data, [collated]))
        return make_batch(self.data, x, y, self.dtype, samples)
