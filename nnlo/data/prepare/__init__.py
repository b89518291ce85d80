"""Ready-to-train data sets, written as HDF5 files with one list for training and one for testing.

    digits = prepare("digits")
    digits.train_list, digits.test_list

To add a data set, write a module with its `load` function and register it below.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from nnlo.data.prepare import digits, imagenet, mnist, showers
from nnlo.data.prepare.base import Prepared, Preparer
from nnlo.data.prepare.cifar import CIFAR10, CIFAR100
from nnlo.data.prepare.home import data_home, listed_files, make_spare_home, prepared
from nnlo.data.prepare.writer import Images, Samples, Split, write_data_set
from nnlo.errors import DataError, OptionsError
from nnlo.options import expand_user, flag_of
from nnlo.registry import Registry

__all__ = [
    "Images",
    "Prepared",
    "Preparer",
    "Samples",
    "Split",
    "data_home",
    "prepare",
    "prepared",
    "preparers",
    "ready",
]

preparers: Registry[Preparer] = Registry("data set")
preparers.register("digits", Preparer(digits.load, pieces=(4, 1), suits={"batch": 50, "epochs": 20}, at_hand=True))
preparers.register("mnist", Preparer(mnist.load, pieces=(24, 4), suits={"batch": 100, "epochs": 3}))
preparers.register("cifar10", Preparer(CIFAR10.load, (25, 5), {"batch": 100, "epochs": 20}, "cifar10"))
preparers.register("fashion-mnist", Preparer(mnist.load_fashion, (24, 4), {"batch": 100, "epochs": 10}, "lenet"))
preparers.register("cifar100", Preparer(CIFAR100.load, (25, 5), {"batch": 100, "epochs": 20}, "lenet"))
preparers.register("imagenet32", Preparer(partial(imagenet.load, 32), (10, 1), {"batch": 64, "epochs": 15}, "lenet"))
preparers.register("imagenet64", Preparer(partial(imagenet.load, 64), (10, 1), {"batch": 64, "epochs": 15}, "lenet"))
preparers.register(
    "showers", Preparer(showers.load, (4, 1), {}, "gan3d", at_hand=True, settings=("size", "samples"), alias="3d")
)


def ready(names: Sequence[str]) -> str | None:
    """The first of these data sets that is prepared or can be made without downloading anything; None if none is."""
    candidates = [preparers.canonical(name) for name in names]
    return next((name for name in candidates if prepared(name) or preparers[name].at_hand), None)


def prepare(
    name: str,
    dest: Path | None = None,
    source: Path | None = None,
    *,
    train_pieces: int | None = None,
    test_pieces: int | None = None,
    overwrite: bool = False,
    **settings: int,
) -> Prepared:
    """Write a data set as HDF5 files with their lists, unless it is complete already.

    Args:
        name: The data set, one of `preparers`.
        dest: The folder to write to; None for `data_home()`.
        source: A folder of downloaded files, for data sets that are made from such files; None to download them.
        train_pieces: The number of files for the training samples; the default depends on the data set.
        test_pieces: The same for the test samples.
        overwrite: Whether to replace a complete data set.
        **settings: What only some data sets have: the `size` of showers, and the number of `samples` to train on.

    Returns:
        The data set on disk.

    Raises:
        OptionsError: For an unknown name, impossible numbers of files, or settings that would have no effect.
        DataError: If source files cannot be used, or the folder cannot be written.
    """
    name = preparers.canonical(name)
    folder = data_home() if dest is None else expand_user(dest).absolute()
    preparer = preparers[name]
    is_kept = not overwrite and prepared(name, folder) is not None
    for setting, value in settings.items():
        if setting not in preparer.settings:
            raise OptionsError(f"{flag_of(setting)} is not read by '{name}': drop it")
        if is_kept:
            raise OptionsError(
                f"{flag_of(setting)} {value}: {name} is in {folder} already: give --overwrite, or --dest"
            )
    if is_kept:
        existing = _describe_data_set(name, folder)
        for flag, requested, pieces in zip(
            ("train", "test"), (train_pieces, test_pieces), existing.pieces, strict=True
        ):
            if requested not in (None, pieces):
                raise OptionsError(
                    f"--{flag}-pieces {requested}: {name} is there in {pieces}: --overwrite cuts it again"
                )
        return existing
    split = preparer.load(None if source is None else expand_user(source), **settings)
    counts = zip((train_pieces, test_pieces), preparer.pieces, strict=True)
    train, test = (default if count is None else count for count, default in counts)
    write_data_set(name, folder, split, (train, test), overwrite=overwrite)
    return _describe_data_set(name, folder, (len(split.train), len(split.test)))


def prepare_for_run(name: str) -> Prepared:
    """The data set that `ready` has named. If the home folder cannot take it, it is made among the temporary files."""
    try:
        return prepare(name)
    except DataError:
        spare = make_spare_home() if preparers[name].at_hand else None
        if spare is None:
            raise
    return prepare(name, spare)


def _describe_data_set(name: str, folder: Path, samples: tuple[int, int] | None = None) -> Prepared:
    """The data set `name` in `folder`; `samples` are its numbers of samples if it was made just now."""
    lists = prepared(name, folder)
    if lists is None:
        raise DataError(f"{folder}: '{name}' went away while it was read: run it again")
    train, test = lists
    return Prepared(name, train, test, (len(listed_files(train)), len(listed_files(test))), samples)
