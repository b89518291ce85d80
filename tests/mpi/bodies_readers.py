"""Data that depend on who reads them get one warning in the whole job, and its cure works."""

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.logs import WARNED_ONCE
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, network, running, train, warnings_of_nnlo
from tests.support.readers import BATCH, INDEPENDENT, RANDOM_COLLATIONS, Rows, Walk

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())

LOADERS = {
    "cursor": lambda **options: DataLoader(Walk(), BATCH, **options),
    "collate_fn": lambda **options: DataLoader(Rows(), BATCH, collate_fn=RANDOM_COLLATIONS["torch"](), **options),
    "cache": lambda **options: DataLoader(INDEPENDENT["dict"](), BATCH, **options),
}


def train_in_loop(comm, loader, **options):
    with running(comm, **options) as run:
        return train(run, network(), loader)


def train_by_fit(comm, loader, **options):
    model = network()
    nnlo.fit(model, loader, loss="cross_entropy", optimizer="sgd", epochs=2, comm=comm, verbose=False, **options)
    return model.state_dict()


TRAININGS = {"fit": train_by_fit, "loop": train_in_loop}


def train_split(comm, way, loader, **options):
    """The weights, and the number of warnings on all ranks that name the cure."""
    WARNED_ONCE.clear()
    with warnings_of_nnlo() as warnings:
        weights = TRAININGS[way](comm, loader, split_batches=True, **options)
    return weights, comm.allreduce(sum("collate_whole" in text for text in warnings))


@pytest.mark.parametrize("processes", [0, 2])
@pytest.mark.parametrize("data", list(LOADERS))
@pytest.mark.parametrize("way", list(TRAININGS))
def body_the_job_warns_once_but_not_of_a_cache(comm, way, data, processes):
    _, warnings = train_split(comm, way, LOADERS[data](num_workers=processes))
    assert warnings == (data != "cache")


@pytest.mark.parametrize(("way", "cure"), [("fit", "whole"), ("loop", "whole"), ("fit", "fixed")])
def body_a_random_collate_fn_is_cured(comm, way, cure):
    options = {"collate_whole": True} if cure == "whole" else {"micro_batch": 4, "fixed_micro_batches": True}
    expected, alone = train_split(comm.Split(comm.rank), way, LOADERS["collate_fn"](), **options)
    weights, warnings = train_split(comm, way, LOADERS["collate_fn"](), **options)
    torch.testing.assert_close(weights, expected)
    assert (alone, warnings) == (0, 0)


def body_a_cursor_is_cured(comm):
    weights, warnings = train_split(comm, "loop", LOADERS["cursor"](), collate_whole=True)
    torch.testing.assert_close(weights, train(Alone(), network(), LOADERS["cursor"]()))
    assert warnings == 0


@pytest.mark.parametrize("way", list(TRAININGS))
def body_one_worker_gets_no_warning(comm, way):
    assert train_split(comm.Split(comm.rank), way, LOADERS["cursor"]())[1] == 0
