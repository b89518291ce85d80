"""The options for reading, splitting, caching and checking data."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.data.h5 import SAMPLE_AXES
from nnlo.options import Options, option


@dataclass(frozen=True, kw_only=True)
class DataLoadingArguments(Options):
    """Data loading"""

    feature_columns: tuple[str, ...] | None = option(
        None,
        help="columns to stack as the features, for example pt,eta, from a compound dataset, a group of datasets or a "
        "DataFrame; --features-name names the table if a file has several",
        metavar="NAMES",
    )
    label_columns: tuple[str, ...] | None = option(
        None,
        help="column or columns that hold the labels, from the table of the features or the table named by "
        "--labels-name",
        metavar="NAMES",
    )
    sample_axis: str = option(
        "first",
        help="axis of each dataset along which the samples lie; MATLAB's files usually need last",
        choices=lambda: SAMPLE_AXES,
        metavar="AXIS",
    )
    sample_weights_name: str | None = option(
        None,
        help="name of the dataset, or of the column in the table of the labels or features, that holds a weight for "
        "each sample",
        metavar="NAME",
    )
    val_sample_weights_name: str | None = option(
        None, help="the name of the weights in the validation data, if it differs", metavar="NAME"
    )
    train_split: float | None = option(
        None,
        help="share of the training samples to train on, for runs without --val-data; the rest is used for validation, "
        "and 1 holds out nothing",
        metavar="SHARE",
        above=0,
        at_most=1,
    )
    data_split: str | None = option(
        None,
        help="how training samples are assigned to workers: even (fixed equal parts), label (whole classes), "
        "dirichlet:alpha=A (random shares of each class, more unequal the smaller A is), or shared (any "
        "worker may get any sample) (default shared; even in the graph modes)",
        metavar="SPLIT",
    )
    classes: str | None = option(
        None, help="train and validate on these classes only, for example 0-4 or 0,3,7", metavar="CLASSES"
    )
    preload_data: int = option(
        0,
        help="number of shuffle buffers to read ahead on a separate thread; each takes memory of its own",
        metavar="N",
        at_least=0,
    )
    read_threads: int | None = option(
        None,
        help="number of threads with which each rank decodes gzipped HDF5 files; with 0, HDF5 decodes them (default "
        "the rank's share of its cores)",
        metavar="N",
        at_least=0,
    )
    cache_data: Path | None = option(
        None,
        help="copy the listed files to this folder before training, once per host, and delete the copies at the "
        "end (default $DATA_CACHE)",
        metavar="DIR",
    )
    copy_command: str | None = option(
        None,
        help='command that copies a file for --cache-data, as in "cp {} {}": the first {} is the path or address '
        "from the list, the second the destination; it runs without a shell (default $DATA_COPY_COMMAND)",
        metavar="COMMAND",
    )
    check_data: bool = option(
        False, help="check the files of all lists, report their contents and any problems, and exit"
    )

    def check(self) -> None:
        if self.train_split == 1:
            object.__setattr__(self, "train_split", None)

    def recorded(self) -> dict[str, Any]:
        """The options for the history, without `check_data`: a run with that trains nothing."""
        recorded = super().recorded()
        del recorded["check_data"]
        for name in ("val_sample_weights_name", "read_threads"):
            if getattr(self, name) is None:
                del recorded[name]
        return recorded
