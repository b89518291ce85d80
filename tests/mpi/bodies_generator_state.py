"""What the passes of a `generate_data` leave on its object, and the warnings of its first pass, on three ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest
import torch

from nnlo.errors import DataError
from tests.mpi.bodies import bodies_test
from tests.support import stateful_generators as kinds
from tests.support.rank_files import shared_folder
from tests.support.stateful_generators import FILE_ROWS, FILES, KINDS, SAMPLES, interrupt, record_warnings, train

if TYPE_CHECKING:
    from mpi4py import MPI

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())

SPLIT = {"split_batches": True}
MODES = {"split": SPLIT, "server": {"synchronous": True}, "allreduce": {"mode": "allreduce", "master_trains": True}}
NAMES = list(KINDS)
#: These shuffle a list of their own in place, so each further pass changes the order of the later ones.
IN_PLACE = ["OwnList", "OwnArray"]


def alone():
    from mpi4py import MPI

    return MPI.COMM_SELF


def gather(comm, texts):
    return [text for own in comm.allgather(texts) for text in own]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", [name for name in NAMES if name not in IN_PLACE])
def body_split_batches_give_the_weights_of_one_process(comm: MPI.Intracomm, kind) -> None:
    expected = train(alone(), KINDS[kind](), **SPLIT)
    with shared_folder(comm) as folder, record_warnings() as texts:
        weights = train(comm, KINDS[kind](), output=folder, model_accuracy=True, **SPLIT)
    torch.testing.assert_close(weights, expected)
    assert texts == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", IN_PLACE)
def body_an_own_list_gives_the_weights_of_one_process_with_the_same_options(comm: MPI.Intracomm, kind) -> None:
    with shared_folder(comm) as folder, record_warnings() as texts:
        expected = train(alone(), KINDS[kind](), output=folder / f"alone{comm.rank}", **SPLIT)
        weights = train(comm, KINDS[kind](), output=folder, **SPLIT)
    torch.testing.assert_close(weights, expected)
    assert texts == []


def body_passes_that_only_rank_0_makes_over_an_own_list_are_named(comm: MPI.Intracomm) -> None:
    with record_warnings() as texts:
        train(comm, kinds.OwnArray(), model_accuracy=True, **SPLIT)
    assert ["shuffle a copy of any list" in text for text in gather(comm, texts)] == [True]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", kinds.RESUMABLE)
@pytest.mark.parametrize("mode", list(MODES))
@pytest.mark.parametrize("samples", [2 * SAMPLES, 2 * SAMPLES + 24])
def body_a_resumed_run_equals_the_unbroken_one(comm: MPI.Intracomm, kind, mode, samples) -> None:
    expected = train(comm, KINDS[kind](), **MODES[mode])
    with shared_folder(comm) as folder:
        options = interrupt(comm, KINDS[kind](), folder, samples, **MODES[mode])
        weights = train(comm, KINDS[kind](), **options)
    if comm.rank == 0:
        assert torch.equal(weights, expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["NumpyNames", "OwnGenerator"])
def body_new_workers_take_over_the_state(comm: MPI.Intracomm, kind) -> None:
    expected = train(alone(), KINDS[kind](), **SPLIT)
    with shared_folder(comm) as folder:
        options = None if comm.rank else interrupt(alone(), KINDS[kind](), folder, 2 * SAMPLES + 24, **SPLIT)
        options = comm.bcast(options)
        weights = train(comm, KINDS[kind](), **options)
    torch.testing.assert_close(weights, expected)


@pytest.mark.parametrize("case", ["all files", "own files", "divided"])
def body_a_count_of_all_files_is_named_once(comm: MPI.Intracomm, case) -> None:
    counts = {
        "all files": lambda data: 5 * FILE_ROWS,
        "own files": lambda data: len(data.file_names) * FILE_ROWS,
        "divided": lambda data: 5 * FILE_ROWS // data.num_workers,
    }
    with record_warnings() as texts:
        train(comm, kinds.make_counted(counts[case]), files=FILES[:5], epochs=6, synchronous=True)
    assert ["count_data() of Counted" in text for text in gather(comm, texts)] == [True] * (case == "all files")


def by_file(rows):
    return rows // FILE_ROWS % 2


#: The labels of some rows, options of `fit`, and whether it warns.
LABELS = {
    "by file": (by_file, {}, True),
    "one-hot": (lambda rows: np.eye(3)[by_file(rows)], {}, True),
    "mixed": (lambda rows: rows % 2, {}, False),
    "one class": (np.zeros_like, {}, False),
    "rare": (lambda rows: (rows == FILE_ROWS).astype(int), {}, False),
    "regression": (lambda rows: np.eye(3)[by_file(rows)], {"loss": "mse"}, False),
    "split": (by_file, {"split_batches": True, "synchronous": None}, False),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", list(LABELS))
def body_a_worker_with_one_class_is_named_once(comm: MPI.Intracomm, case) -> None:
    make_labels, options, warns = LABELS[case]
    with record_warnings() as texts:
        train(comm, kinds.make_labelled(make_labels), **{"synchronous": True} | options)
    assert sum("only class 0" in text and "leave out `synchronous`" in text for text in gather(comm, texts)) == warns


def body_unread_validation_files_are_refused(comm: MPI.Intracomm) -> None:
    with pytest.raises(DataError, match=r"does not read self\.file_names"):
        kinds.make_manager(comm, kinds.OwnList(), ["5"]).train()


def body_a_counter_is_not_taken_for_a_shard_by_rank(comm: MPI.Intracomm) -> None:
    with record_warnings() as texts:
        train(comm, kinds.Counter(), **MODES["server"])
    assert gather(comm, texts) == []


def body_shuffled_file_names_are_not_taken_for_a_shard_by_rank(comm: MPI.Intracomm) -> None:
    with record_warnings() as texts:
        for count in (3, 4, 6):
            train(comm, kinds.PythonNames(), files=FILES[:count], epochs=1, **MODES["server"])
    assert gather(comm, texts) == []


def body_a_generator_that_shards_itself_keeps_the_seed_that_it_has_set(comm: MPI.Intracomm) -> None:
    passes = []

    class Seeded(kinds.Rows):
        shards_itself = True

        def set_epoch(self, epoch):
            if not epoch:
                np.random.seed(0)

        def choose_rows(self):
            passes.append(np.random.permutation(SAMPLES)[self.worker :: self.num_workers])
            return passes[-1]

    train(comm, Seeded(), epochs=2, **MODES["server"])
    last_epoch = comm.allgather(passes[-1].tolist() if comm.rank else [])
    assert sorted(row for rows in last_epoch for row in rows) == list(range(SAMPLES))
