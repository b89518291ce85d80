"""Every layout trains as one master over messages does, and that master as a plain torch loop does.

The job has the ranks of the largest layout, and each training runs on as many of its first ranks as it needs.
"""

from __future__ import annotations

import itertools
import tempfile
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import torch

import nnlo
from nnlo.errors import OptionsError
from tests.conformance.layouts.features import ENDINGS, FEATURES, KINDS, Feature
from tests.conformance.layouts.plain import RATE, Outcome, train_plainly, validate
from tests.conformance.layouts.table import (
    LAYOUTS,
    MODES,
    ONE_MASTER,
    RANKS,
    SERVERS_AND_AGGREGATOR,
    TRANSPORTS,
    Layout,
    Mode,
    find_refusal,
)
from tests.mpi.bodies import bodies_test

if TYPE_CHECKING:
    from mpi4py import MPI

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(RANKS,), seconds=60, others=())

#: What is compared of each epoch in the history.
METRICS = ("samples", "updates", "refused", "loss", "acc", "val_loss", "val_acc")
#: The results of one master over messages, which many cases share.
REFERENCES: dict[tuple[Mode, Feature], Outcome | None] = {}
COMMUNICATORS: dict[int, MPI.Intracomm] = {}

Case = tuple[Mode, Layout, str, Feature]


def parametrize(cases: list[Case]) -> pytest.MarkDecorator:
    ids = [f"{mode.name}-{layout.name}-{transport}-{feature.name}" for mode, layout, transport, feature in cases]
    return pytest.mark.parametrize(("mode", "layout", "transport", "feature"), cases, ids=ids)


def list_compared() -> list[Case]:
    """The cases that nnlo trains, apart from the references themselves."""
    cases = [
        *itertools.product(MODES, LAYOUTS, TRANSPORTS, FEATURES),
        *itertools.product(MODES, [ONE_MASTER], TRANSPORTS, ENDINGS),
    ]
    return [
        (mode, layout, transport, feature)
        for mode, layout, transport, feature in cases
        if not find_refusal(mode, layout) and (layout != ONE_MASTER or transport != "mpi" or feature.interruption)
    ]


def list_kinds() -> list[Case]:
    """Each kind of model in every layout, with one mode for each way in which workers get their weights."""
    modes = [mode for mode in MODES if mode.name in ("downpour", "pipeline_sync", "easgd_sync", "allreduce")]
    cases = [
        *itertools.product(modes, LAYOUTS, ["auto"], KINDS),
        *itertools.product(modes, [ONE_MASTER], ["mpi"], KINDS),
    ]
    return [case for case in cases if not find_refusal(*case[:2])]


def list_refused() -> list[Case]:
    """Options are refused before they meet a transport or the data, so one of each is enough."""
    pairs = itertools.product(MODES, [*LAYOUTS, SERVERS_AND_AGGREGATOR])
    return [(mode, layout, "auto", FEATURES[0]) for mode, layout in pairs if find_refusal(mode, layout)]


def take_ranks(world: MPI.Intracomm, count: int) -> MPI.Intracomm:
    """A communicator of the first ranks. It is kept, since making one takes as long as a training here."""
    if count not in COMMUNICATORS:
        COMMUNICATORS[count] = world.Create_group(world.group.Incl(range(count)))
    return COMMUNICATORS[count]


def train(world: MPI.Intracomm, case: Case) -> Outcome | None:
    """Train a case; returns None on the ranks that it does not need."""
    mode, layout, transport, feature = case
    if world.rank >= layout.count_ranks(mode):
        return None
    comm = take_ranks(world, layout.count_ranks(mode))
    with tempfile.TemporaryDirectory() as folder:
        options = {**mode.options, **layout.list_options(mode), **feature.options}
        options |= {"transport": transport, "epochs": feature.epochs}
        if feature.interruption:
            options |= {"checkpoint": comm.bcast(folder), "restore": "auto"}
            first = fit(comm, feature, options | feature.interruption())
            stop = (2 if feature.has_early_best else 1) * feature.samples
            assert first.epochs[-1]["samples"] <= stop, "the interruption came too late"
        outcome = fit(comm, feature, options)
        for state in comm.gather(outcome.state) or []:
            torch.testing.assert_close(state, outcome.state, rtol=0, atol=0)
    return outcome


def fit(comm: MPI.Intracomm, feature: Feature, options: dict[str, Any]) -> Outcome:
    model = feature.make_model()
    options = {"callbacks": feature.make_callbacks(RATE), **options}
    options = {name: value for name, value in options.items() if value is not None}
    history = nnlo.fit(
        model, *feature.make_loaders(), loss=feature.make_loss(), metrics=["acc"], comm=comm, verbose=False, **options
    )
    if options.get("restore_best_weights"):
        best, last = (epoch["val_loss"] for epoch in history["epochs"])
        assert best < last, "the best weights are the last ones"
        assert validate(model, feature.make_loss(), list(feature.make_loaders()[1])) == pytest.approx(best, rel=1e-4)
    return Outcome(model.state_dict(), [{name: epoch[name] for name in METRICS} for epoch in history["epochs"]])


def train_reference(world: MPI.Intracomm, mode: Mode, feature: Feature) -> Outcome | None:
    """The run of one master over messages, without an interruption."""
    key = (mode, feature)
    if key not in REFERENCES:
        REFERENCES[key] = train(world, (mode, ONE_MASTER, "mpi", replace(feature, interruption=None)))
    return REFERENCES[key]


def keep_last_validation(outcome: Outcome) -> Outcome:
    last = outcome.epochs[-1]
    return Outcome(outcome.state, [{name: last[name] for name in ("samples", "val_loss", "val_acc")}])


def assert_equal(outcome: Outcome, expected: Outcome) -> None:
    """Name every tensor and metric that differs by more than rounding."""
    assert outcome.state.keys() == expected.state.keys()
    assert len(outcome.epochs) == len(expected.epochs)
    faults = []
    for name, tensor in expected.state.items():
        if not torch.allclose(outcome.state[name], tensor, rtol=1e-4, atol=1e-5):
            faults.append(f"{name} differs by {(outcome.state[name] - tensor).abs().max():.2g}")
    for name in expected.epochs[0]:
        found, wanted = ([epoch[name] for epoch in run.epochs] for run in (outcome, expected))
        if found != pytest.approx(wanted, rel=1e-4):
            faults.append(f"{name} is {found} instead of {wanted}")
    assert not faults, "; ".join(faults)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("mode", MODES, ids=[mode.name for mode in MODES])
@pytest.mark.parametrize("feature", FEATURES, ids=[feature.name for feature in FEATURES])
def body_one_master_equals_a_plain_loop(comm: MPI.Intracomm, mode: Mode, feature: Feature) -> None:
    outcome = train_reference(comm, mode, feature)
    if comm.rank == 0:
        assert_equal(outcome, train_plainly(feature, mode.rule, mode.workers, mode.options.get("sync_every", 1)))


@pytest.mark.sampled(1)
@parametrize(list_compared())
def body_layout_equals_one_master(
    comm: MPI.Intracomm, mode: Mode, layout: Layout, transport: str, feature: Feature
) -> None:
    expected = train_reference(comm, mode, feature)
    outcome = train(comm, (mode, layout, transport, feature))
    if comm.rank != 0:
        return
    if feature.cuts_epoch:
        outcome, expected = map(keep_last_validation, (outcome, expected))
    assert_equal(outcome, expected)


@pytest.mark.sampled(1)
@parametrize(list_kinds())
def body_kind_of_model_has_its_best_weights_and_resumes(
    comm: MPI.Intracomm, mode: Mode, layout: Layout, transport: str, feature: Feature
) -> None:
    expected = train_reference(comm, mode, feature)
    outcome = train(comm, (mode, layout, transport, feature))
    if comm.rank == 0:
        assert_equal(outcome, expected)


@pytest.mark.sampled(4)
@parametrize(list_refused())
def body_layout_is_refused(comm: MPI.Intracomm, mode: Mode, layout: Layout, transport: str, feature: Feature) -> None:
    if comm.rank < layout.count_ranks(mode):
        with pytest.raises(OptionsError, match=find_refusal(mode, layout)):
            train(comm, (mode, layout, transport, feature))
