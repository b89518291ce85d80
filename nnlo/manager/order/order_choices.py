"""The orders in which files can pass through the shuffle buffer, from the cheapest to the one that mixes best.

A *unit* is what has to be decoded together: the rows of a chunk, or a file that only `load_data` can read. Small units
go into windows of one size. For larger ones, a window holds at least one unit, and there are as many streams as the
memory allows. Nothing here depends on the number of ranks.

Users know the streams as *shards*. `--shuffle-shards` fixes their number, and the default buffer then grows with it:
each stream keeps its usual size, and holds a unit. That suits many workers, since each holds only its own streams.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from nnlo.data.buffer import count_most_samples
from nnlo.data.index import SampleIndex
from nnlo.data.order.aligned_shuffle import AlignedShuffle
from nnlo.data.order.shuffle import (
    MIXING_LEVELS,
    MixingLevel,
    StratifiedShuffle,
    StreamedShuffle,
    WindowShuffle,
    stretch_edges,
)
from nnlo.data.plan import FileSource
from nnlo.training.plan.job_plan import JobPlan

#: By default, up to this many workers can split a batch without reading one another's samples.
DEFAULT_STREAMS = 16
#: Windows of one size, each of which cuts a unit, have to hold this many units. They then read up to a quarter more.
_LEAST_UNITS = 4
#: A window grows to this many units before units are cut to mix sorted samples.
_MOST_UNITS = 16
#: The large windows of streams last for many steps, so their skew has less time to average out.
_STREAM_TOLERANCE = 0.01


@dataclass(frozen=True)
class OrderChoice:
    """The settings of an order."""

    level: MixingLevel  # how finely the files are cut
    window: int  # the most samples in a window
    streams: int  # the number of windows that are in use side by side
    is_aligned: bool  # whether the order is an `AlignedShuffle`
    redraws: bool = True  # whether other stretches share a window in each epoch


@dataclass(frozen=True)
class OrderChoices:
    """The orders for the training files of a job."""

    job: JobPlan
    source: FileSource  # the samples of this rank
    index: SampleIndex  # the samples of all ranks
    chunk_rows: Mapping[str, int]  # the rows in a chunk of each file; 0 if it is loaded whole
    sample_bytes: int  # the size of a sample in the shuffle buffer
    stays_in_memory: bool  # whether all windows are kept once they have been read
    has_own_parts: bool  # whether each worker has samples of its own
    shards: int | None  # the number of streams that the user asks for, if any

    @cached_property
    def units(self) -> dict[str, int]:
        """The rows in a unit of each file that has samples."""
        units = {}
        for file, spans in self.index.by_file(0, self.index.samples):
            rows = spans[-1][1]
            units[file] = min(rows, self.chunk_rows[file] or rows)
        return units

    @cached_property
    def unit(self) -> int:
        """The rows in the largest unit."""
        return max(self.units.values())

    @property
    def most_streams(self) -> int:
        """The number of streams for split batches, unless the default memory holds too few units."""
        return min(self.shards, self.source.data.batch_size) if self.shards else DEFAULT_STREAMS

    @property
    def default_limit(self) -> int:
        """The most samples in a shuffle buffer that no option has changed."""
        return max(count_most_samples(self.sample_bytes), self.source.capacity)

    @property
    def most_samples(self) -> int:
        """The limit for the windows of all streams together."""
        limit = self.default_limit
        if self.shards:
            window = max(limit // self._buffer_divisor, min(self.unit, limit))
            limit = window * self.most_streams
        return self.job.config.data.shuffle_buffer or limit

    @property
    def _buffer_divisor(self) -> int:
        """The number of streams that divide the buffer. Further streams enlarge the default buffer instead."""
        if self.job.config.data.shuffle_buffer:
            return self.most_streams
        return min(self.most_streams, DEFAULT_STREAMS)

    def list_for_new_run(self) -> list[OrderChoice]:
        """The orders to try in turn, until one mixes the labels well enough."""
        fixed = self._list_fixed()
        if self.stays_in_memory or not self._needs_alignment():
            return fixed
        aligned = self.list_aligned(self.job.config.data.shuffle_buffer)
        if aligned[0].streams < fixed[0].streams:  # more streams mix better, at a high price
            return [*aligned, fixed[-1]]
        return aligned

    def find(self, name: str | None, stored: OrderChoice | None) -> OrderChoice | None:
        """The order of a checkpoint or a record; None if the files have other chunks now.

        Up to version 0.9.0, the settings were not `stored`. They are then looked up among the defaults.
        """
        if stored:
            return stored if self.name(stored) == name else None
        defaults = replace(self, shards=None)
        choices = [*defaults._list_fixed(), *defaults.list_aligned(self.job.config.data.shuffle_buffer)]
        return next((choice for choice in choices if self.name(choice) == name), None)

    def name(self, choice: OrderChoice) -> str:
        """Checkpoints and records store this name, so it has to go on standing for the same order."""
        level = choice.level
        settings: list[object] = [level.stretches, level.reads, choice.redraws, [*self.chunk_rows.values()]]
        if choice.is_aligned:
            settings += [choice.window, choice.streams]
        digest = hashlib.sha256(repr(tuple(settings)).encode()).hexdigest()[:12]
        return f"{'aligned' if choice.is_aligned else 'stratified'} ({digest})"

    def build(self, choice: OrderChoice) -> WindowShuffle:
        """The order of this rank's samples."""
        index = self.source.index
        batch = self.source.data.batch_size
        seed = self.source.order.seed
        drop_last = self.source.order.drop_last
        window = choice.window if choice.is_aligned else min(choice.window, index.samples)
        windows = WindowShuffle(index.samples, batch, window, seed)
        if choice.is_aligned:
            rows = self.chunk_rows if self.source.data.whole_files else self.units
            edges = stretch_edges(index, rows, windows, choice.level)
            return AlignedShuffle(edges, batch, window, seed, min(choice.streams, batch), drop_last)
        edges = stretch_edges(index, self.chunk_rows, windows, choice.level)
        if choice.streams > 1:
            return StreamedShuffle(edges, batch, window, seed, choice.redraws, choice.streams, drop_last)
        return StratifiedShuffle(edges, batch, window, seed, choice.redraws, drop_last)

    def _needs_alignment(self) -> bool:
        buffer = self.source.buffer
        if self.job.splits_batches:
            return self.source.data.whole_files or self.unit > max(1, buffer // (self._buffer_divisor * _LEAST_UNITS))
        return self.unit > max(1, buffer // _LEAST_UNITS)

    def _list_fixed(self) -> list[OrderChoice]:
        """The orders with windows of one size, which runs before version 0.9.0 took for all files."""
        has_streams = self.job.splits_batches and not (self.stays_in_memory or self.source.data.whole_files)
        streams = self.most_streams if has_streams else 1
        window = -(-self.source.buffer // min(streams, self._buffer_divisor))
        # Without redrawing, `drop_last` would take its samples from the same window in every epoch.
        redraws = not self.stays_in_memory or self.source.order.drop_last
        return [OrderChoice(level, window, streams, is_aligned=False, redraws=redraws) for level in MIXING_LEVELS]

    def list_aligned(self, shuffle_buffer: int | None) -> list[OrderChoice]:
        """The aligned orders for a value of that option: with the least memory, with more, and then with cut units."""
        most_samples = shuffle_buffer or self.most_samples
        streams = self.most_streams if self.job.splits_batches else 1
        holds_all = self.index.samples + self.unit <= most_samples  # further streams then share their windows
        fitting = min(self.source.data.batch_size, streams if holds_all else most_samples // self.unit)
        while not self.shards and streams > max(1, fitting):
            streams //= 2  # so that the usual numbers of workers share no stream
        room = max(most_samples // streams, self.unit if holds_all else 1)
        if self.unit > room:
            pieces = -(-self.unit // room)
            least = most = -(-self.unit // pieces)
        elif shuffle_buffer:
            least = most = room
        else:
            least = max(self.unit, self.source.capacity // min(streams, self._buffer_divisor))
            most = max(least, min(room, _MOST_UNITS * self.unit, -(-self.index.samples // streams)))
        levels = list(MIXING_LEVELS)
        if self.job.splits_batches:
            levels = [replace(level, tolerance=min(level.tolerance, _STREAM_TOLERANCE)) for level in levels]
        cheapest = OrderChoice(levels[0], least, streams, is_aligned=True)
        return [cheapest, *(OrderChoice(level, most, streams, is_aligned=True) for level in levels[1:])]
