"""The rows of the table of a search's everyday choices that need several ranks."""

from __future__ import annotations

from contextlib import chdir

import pytest

from nnlo.adapter import select_backend
from tests.combinations.search_rows import RANKS, check_row, write_inputs
from tests.combinations.search_table import CHOICES, PLAIN_ROW, TABLE, name_row
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import on_rank_0, shared_folder

test = bodies_test(ranks=(RANKS,), seconds=120, others=())

ROWS = [row for row in TABLE if row["ranks"] != "one_process"]


def check_on_ranks(row, comm):
    select_backend()
    with shared_folder(comm) as folder, chdir(folder):
        on_rank_0(comm, lambda: write_inputs(row))
        check_row(row, comm)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(tuple(CHOICES), [tuple(row.values()) for row in ROWS], ids=list(map(name_row, ROWS)))
def body_a_complete_trial_is_the_same_training(comm, **row):
    check_on_ranks(row, comm)


@pytest.mark.sweep
def body_a_signal_after_the_first_fold_ends_the_search_which_then_resumes(comm):
    check_on_ranks(PLAIN_ROW | {"folds": "samples", "ranks": "server", "resumes": True}, comm)
