"""GetData: prepare a ready-made data set for training."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.cli.command import Command, run
from nnlo.data.prepare import Prepared, data_home, prepare, preparers, ready, showers
from nnlo.data.prepare.home import list_paths, listed_files
from nnlo.errors import OptionsError
from nnlo.model import load_model
from nnlo.options import Options, build_options, option
from nnlo.storage.io.atomic import atomic_write

PROG = "GetData"


@dataclass(frozen=True, kw_only=True)
class GetDataOptions(Options):
    """Data set."""

    name: str | None = option(None, help=f"the data set: {', '.join(preparers)}", positional=True)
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
    size: int | None = option(
        None,
        metavar="N",
        help=f"cells a side of showers (default {showers.SIZE}; the published GAN has 25)",
        at_least=4,
    )
    samples: int | None = option(
        None,
        metavar="N",
        help=f"showers to train on; a quarter as many are for testing (default {showers.SAMPLES})",
        at_least=4,
    )
    overwrite: bool = option(False, help="replace an existing data set")


def command() -> Command:
    return Command(PROG, "Prepare a data set as HDF5 files and file lists.", [GetDataOptions], version=nnlo.__version__)


def _write_alias_lists(data_set: Prepared, alias: str, folder: Path, overwrite: bool) -> Prepared:
    """Write the lists once more, into `folder` under the name `alias`. Raises OptionsError if others are there."""
    train, test = list_paths(alias, folder)
    for path, original in ((train, data_set.train_list), (test, data_set.test_list)):
        files = listed_files(original)
        if path.exists() and not overwrite and listed_files(path) != files:
            raise OptionsError(f"{path} is there and lists other files: give --overwrite, or name a folder with --dest")
        lines = [file.relative_to(folder) if file.is_relative_to(folder) else file for file in files]
        with atomic_write(path) as scratch:
            scratch.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return replace(data_set, train_list=train, test_list=test)


def _describe_result(data_set: Prepared, is_default: bool) -> str:
    """The text to print: what was prepared, where it is, and how to train on it, without flags if it `is_default`."""
    train, test = data_set.pieces
    if data_set.samples is None:
        status = (
            f"{data_set.name} is already there, in {train} training and {test} test pieces; --overwrite makes it again"
        )
    else:
        train_samples, test_samples = data_set.samples
        status = (
            f"{data_set.name} is ready: {train_samples:,} training samples in {train} pieces, "
            f"{test_samples:,} test samples in {test}"
        )
    quoted = [shlex.quote(str(path)) for path in (data_set.train_list, data_set.test_list)]
    flags = "" if is_default else f" --train-data {quoted[0]} --val-data {quoted[1]}"
    advice = f"To train on it: mpirun -np 3 TrainingDriver --model {preparers[data_set.name].model}{flags}"
    return f"{status}\n  {data_set.train_list}\n  {data_set.test_list}\n{advice}"


def get_data(argv: Sequence[str] | None = None) -> None:
    """Prepare the data set that the command line names, and print where it is."""
    options = build_options(GetDataOptions, command().parse(argv))
    if options.name is None:
        raise OptionsError(f"name a data set, as in {PROG} digits or {PROG} mnist: there are {', '.join(preparers)}")
    settings = {name: value for name in ("size", "samples") if (value := getattr(options, name)) is not None}
    data_set = prepare(
        options.name,
        options.dest,
        options.source,
        train_pieces=options.train_pieces,
        test_pieces=options.test_pieces,
        overwrite=options.overwrite,
        **settings,
    )
    is_default = False  # whether TrainingDriver uses this data set if it is given no file lists
    if data_set.train_list.parent == data_home():
        is_default = ready(load_model(preparers[data_set.name].model).data_sets) == data_set.name
    if alias := preparers[data_set.name].alias:
        folder = Path.cwd() if options.dest is None else data_set.train_list.parent
        data_set = _write_alias_lists(data_set, alias, folder, options.overwrite)
    print(_describe_result(data_set, is_default))


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, lambda: get_data(argv))


if __name__ == "__main__":
    main()
