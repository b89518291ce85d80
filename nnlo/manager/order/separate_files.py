"""Keeps the rows that are validated or tested out of the training, and lets no row count twice.

A file that a folder or a glob has supplied is left out if it has such rows. A file that the user has named is refused.
Rows are the same if their features are stored in the same cells of an HDF5 dataset, by whatever path, link or virtual
dataset they are reached. Of a user's class that reads files in its own way, only the files are known.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import TypeAlias

from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data import Data, H5Data
from nnlo.data.hdf5.sources import StoredCells, identify_file, share_cells
from nnlo.data.lists import FileList, MatchedFile, resolve_files
from nnlo.errors import DataError
from nnlo.io_errors import suppress_bad_file
from nnlo.logs import LOG
from nnlo.training.config.scored_set import VALIDATION_SET, ScoredFiles
from nnlo.training.plan.job_plan import JobPlan

_Identities: TypeAlias = Mapping[str, Hashable]
_TRAIN_FLAG = "--train-data"
#: The log names this many of the files that are left out.
_NAMED_FILES = 5


class _Files:
    """The files of one list, with where their rows are stored. A file is opened only when that matters.

    `plain` has the files that are known to store all their values themselves, each with its result of `identify_file`.
    """

    def __init__(self, names: Sequence[str], reader: Data, plain: _Identities | None = None) -> None:
        self.names = names
        self.reader = reader
        self._plain = plain or {}
        self._places: dict[str, list[list[StoredCells]]] = {}
        self._groups: dict[str, dict[Hashable, list[StoredCells]]] = {}

    @property
    def shows_places(self) -> bool:
        """Whether the samples are just the rows of the datasets that the reader names."""
        return isinstance(self.reader, H5Data) and self.reader.reads_stored_rows

    @cached_property
    def identities(self) -> dict[str, Hashable]:
        return {name: self._plain.get(name) or identify_file(name) for name in self.names}

    def _locate(self, name: str) -> list[list[StoredCells]]:
        if name not in self._places:
            self._places[name] = [[]]
            if self.shows_places and isinstance(self.reader, H5Data):
                with suppress_bad_file(name):  # the inspection of the files reports it
                    self._places[name] = self.reader.locate_samples(name)
                if self.reader.cached and self.identities[name] == name:  # an address for --copy-command
                    self._places[name] = [[StoredCells(name, self.reader.features_name)]]
        return self._places[name]

    def list_features(self, name: str) -> list[StoredCells]:
        """The places of a file's features; empty if the reader finds none."""
        return self._locate(name)[0]

    def group_features(self, name: str) -> dict[Hashable, list[StoredCells]]:
        """The same places by their files and datasets, of which a virtual dataset may have thousands."""
        if name not in self._groups:
            self._groups[name] = {}
            for place in self.list_features(name):
                self._groups[name].setdefault((place.file, place.dataset), []).append(place)
        return self._groups[name]

    def list_sources(self, name: str) -> set[Hashable]:
        """The other files from which a file takes values."""
        if name in self._plain:
            return set()
        return {place.file for places in self._locate(name) for place in places} - {self.identities[name]}

    @cached_property
    def users(self) -> dict[Hashable, list[str]]:
        """For each of the files and of their sources, the files of the list that read it."""
        users = defaultdict(list)
        for name, identity in self.identities.items():
            for file in (identity, *self.list_sources(name)):
                users[file].append(name)
        return dict(users)

    def share_rows(self, name: str, others: _Files, other_name: str) -> bool:
        """Whether a file has rows in common with a file of `others`."""
        groups = others.group_features(other_name)
        return any(share_cells(places, groups.get(key, [])) for key, places in self.group_features(name).items())


def _find_scored_twin(train: _Files, name: str, scored: _Files) -> str | None:
    """The scored file that has rows of the training file `name`, if there is one."""
    identity = train.identities[name]
    if not (train.shows_places and scored.shows_places):
        # A name that is no file may mean anything to the user's class, and so may a file to two objects.
        is_known = scored.reader is train.reader and identity != name
        return scored.users.get(identity, [None])[0] if is_known else None
    related = (other for file in (identity, *train.list_sources(name)) for other in scored.users.get(file, []))
    return next((other for other in sorted(set(related)) if train.share_rows(name, scored, other)), None)


def _belongs_to_scored(train: _Files, name: str, scored: _Files) -> bool:
    """Whether a file of the training's folder is there for the scored set."""
    if _find_scored_twin(train, name, scored):
        # Rows that only this file leads to would be lost with it, so it stays, and is refused.
        return all(file in scored.users or _holds(train, file) for file in train.list_sources(name))
    if train.identities[name] not in scored.users:
        return False
    if train.shows_places and scored.shows_places:
        return not train.list_features(name)
    if isinstance(train.reader, H5Data) and isinstance(scored.reader, H5Data):
        return train.reader.features_name == scored.reader.features_name
    return True


def _holds(files: _Files, identity: Hashable) -> bool:
    return any(files.identities[name] == identity for name in files.users.get(identity, []))


def _find_repeats(files: _Files, names: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each of `names` that is a source of another, and has no other rows to offer, with that other file."""
    listed = set(names)
    for name in names if len(names) > 1 else []:
        identity = files.identities[name]
        for user in files.users[identity]:
            is_source = user in listed and files.identities[user] != identity
            if is_source and (not files.list_features(name) or files.share_rows(name, files, user)):
                yield name, user
                break


def _select(files: _Files, scored_sets: Sequence[_Files]) -> list[str]:
    """The files that remain when folders and globs leave out scored files and sources."""
    kept = list(files.names)
    for scored in scored_sets:
        others = [name for name in kept if not (_is_matched(name) and _belongs_to_scored(files, name, scored))]
        kept = others or kept  # the same files on both sides are refused, unless each side has its own rows
    sources = {name for name, _ in _find_repeats(files, kept) if _is_matched(name)}
    return [name for name in kept if name not in sources] or kept


def _is_matched(name: str) -> bool:
    return isinstance(name, MatchedFile)


def refuse_repeats(names: Sequence[str], reader: Data, plain: _Identities, flag: str) -> None:
    """Raises DataError if a file takes its samples from another of the list. The `plain` files have no sources."""
    for source, user in _find_repeats(_Files(names, reader, plain), names):
        raise DataError(f"{flag}: {user} takes its samples from {source}, so they count twice: list only one of them")


def _refuse_shared_rows(train: _Files, names: Sequence[str], scored: _Files, given: ScoredFiles) -> None:
    for name in names:
        if twin := _find_scored_twin(train, name, scored):
            what = "which is" if twin == name else f"whose rows are also in {name}, which is"
            fix = "name other files"
            if twin == name and train.shows_places:
                fix += f", or other datasets by {given.words.prefix}features-name and {given.words.prefix}labels-name"
            if given.words is VALIDATION_SET:
                fix += f"; or drop {given.words.flag}, and validate by --train-split or not at all"
            raise DataError(f"{given.words.flag} has {twin}, {what} trained on: {fix}")


def _open_scored(given: ScoredFiles, train_reader: Data, plain: _Identities | None = None) -> _Files:
    names = []
    with suppress(DataError):  # which is reported where these files are read
        names = resolve_files(given.files, given.words.flag)
    return _Files(names, train_reader if given.reader is None else given.reader, plain)


def list_training_files(source: FileList, reader: Data, scored_files: Sequence[ScoredFiles]) -> list[str]:
    """The files of `source` without those that its folders and globs leave out. Raises DataError if it names none."""
    names = resolve_files(source, _TRAIN_FLAG)
    if any(map(_is_matched, names)):
        names = _select(_Files(names, reader), [_open_scored(given, reader) for given in scored_files])
    return list(map(str, names))


def refuse_shared_rows(train_files: Sequence[str], reader: Data, given: ScoredFiles) -> None:
    """Raises DataError if the scored files have rows that `reader` finds in the training files."""
    scored = _open_scored(given, reader)
    if scored.names:
        _refuse_shared_rows(_Files(train_files, reader), train_files, scored, given)


def list_compared_files(job: JobPlan) -> tuple[list[str], list[str]]:
    """The training and the validation files that `separate_files` compares; none if it has nothing to decide."""
    may_refuse = job.trains and any(given.files for given in job.scored_files)
    train_files = job.train_files if may_refuse or any(map(_is_matched, job.train_files)) else []
    return train_files, job.val_files if train_files or any(map(_is_matched, job.val_files)) else []


async def separate_files(transport: Transport, job: JobPlan) -> JobPlan:
    """Return the job without the files that a folder or a glob leaves out. Every rank must call this.

    `job` has all files of its lists. Rank 0 opens the files that are not `inspected`, or that have sources.

    Raises:
        DataError: On every rank, if rows would be both trained on and scored.
    """
    train_files, val_files = list_compared_files(job)
    if not (train_files or val_files):
        return job
    plain_train, plain_val = _list_plain(job, job.data), _list_plain(job, job.val_data)
    train, val = _Files(train_files, job.data, plain_train), _Files(val_files, job.val_data, plain_val)
    choose = partial(_choose_left_out, job, train, val, plain_val)
    left_train, left_val = await run_and_broadcast(transport, choose)
    return job.add(
        train_files=_without(job.train_files, set(left_train)),
        val_files=_without(job.val_files, set(left_val)),
        left_out_files=tuple(left_train),
    )


def _list_plain(job: JobPlan, reader: Data) -> _Identities:
    return {name: each.identity for name, each in job.find_inspected(reader).items() if each.layout.is_self_contained}


def _choose_left_out(job: JobPlan, train: _Files, val: _Files, plain_val: _Identities) -> list[list[str]]:
    """The training files and the validation files to leave out."""
    scored_sets = [
        _open_scored(given, job.data, plain_val if given.files is job.val_files else None) for given in job.scored_files
    ]
    train_files = _select(train, scored_sets)
    val_files = _select(val, [])
    if job.trains:  # an evaluation may score the training files on purpose
        for scored, given in zip(scored_sets, job.scored_files, strict=True):
            if scored.names and (job.request.validate_every != 0 or given.words is not job.config.scored_set):
                _refuse_shared_rows(train, train_files, scored, given)
    left_out = _without(train.names, set(train_files))
    if left_out and job.trains:
        more = f" and {len(left_out) - _NAMED_FILES} more files" if len(left_out) > _NAMED_FILES else ""
        named = ", ".join(left_out[:_NAMED_FILES])
        LOG.info("%s leaves out %s%s: validated, tested, or read by way of another file", _TRAIN_FLAG, named, more)
    return [left_out, _without(val.names, set(val_files))]


def _without(names: Sequence[str], dropped: Collection[str]) -> list[str]:
    return [str(name) for name in names if name not in dropped]
