"""GetData: prepare a ready-made data set for training."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import nnlo
from nnlo.cli.command import Command, run
from nnlo.data.prepare import Prepared, data_home, prepare, preparers, ready
from nnlo.errors import OptionsError
from nnlo.model import load_model
from nnlo.options import Options, build, option

PROG = "GetData"


@dataclass(frozen=True, kw_only=True)
class DataSet(Options):
    """Data set."""

    name: str | None = option(None, help=f"the data set: {' or '.join(preparers)}", positional=True)
    dest: Path | None = option(
        None, metavar="DIR", help="folder for the data set (default $NNLO_DATA, otherwise ~/.cache/nnlo)"
    )
    source: Path | None = option(
        None,
        metavar="DIR",
        help="folder or archive with files that you have already downloaded (default: download them)",
    )
    train_pieces: int | None = option(None, metavar="N", help="number of files for the training samples", at_least=1)
    test_pieces: int | None = option(None, metavar="N", help="number of files for the test samples", at_least=1)
    overwrite: bool = option(False, help="replace an existing data set")


def command() -> Command:
    return Command(PROG, "Prepare a data set as HDF5 files and file lists.", [DataSet], version=nnlo.__version__)


def story(done: Prepared) -> str:
    """The text to print: what was prepared, where it is, and how to train on it."""
    train, test = done.pieces
    if done.samples is None:
        what = f"{done.name} is already there, in {train} training and {test} test pieces; --overwrite makes it again"
    else:
        some, others = done.samples
        what = f"{done.name} is ready: {some:,} training samples in {train} pieces, {others:,} test samples in {test}"
    quoted = [shlex.quote(str(path)) for path in (done.train_list, done.test_list)]
    flags = "" if taken_by_itself(done) else f" --train-data {quoted[0]} --val-data {quoted[1]}"
    train = f"To train on it: mpirun -np 3 TrainingDriver --model {preparers[done.name].model}{flags}"
    return f"{what}\n  {done.train_list}\n  {done.test_list}\n{train}"


def taken_by_itself(done: Prepared) -> bool:
    """Whether TrainingDriver uses this data set if it is given no file lists."""
    here = done.train_list.parent == data_home()
    return here and ready(load_model(preparers[done.name].model).data_sets) == done.name


def get_data(argv: Sequence[str] | None = None) -> None:
    options = build(DataSet, command().parse(argv))
    if options.name is None:
        raise OptionsError(f"name a data set: {' or '.join(f'{PROG} {name}' for name in preparers)}")
    done = prepare(
        options.name,
        options.dest,
        options.source,
        train_pieces=options.train_pieces,
        test_pieces=options.test_pieces,
        overwrite=options.overwrite,
    )
    print(story(done))


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: get_data(argv))


if __name__ == "__main__":
    main()
