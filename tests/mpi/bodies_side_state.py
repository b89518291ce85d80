"""Over MPI, every rank ends with the loss's buffers and the model's plain attributes of a plain loop."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.side_state import (
    EPOCHS,
    LAYERS,
    LOSSES,
    WRONG_Y,
    ClassCounts,
    Mean,
    SecondEpoch,
    Sums,
    assert_plain,
    fit,
    score,
    train_plainly,
)

test = bodies_test(ranks=(3,), seconds=120, others=())

LAYOUTS = {"default": {}, "all ranks": {"split_batches": True, "share_validation": True, "val_batch": 4}}
in_each_layout = pytest.mark.parametrize("layout", list(LAYOUTS))


@pytest.mark.sampled(1)
@in_each_layout
@pytest.mark.parametrize("in_step", [False, True])
def body_a_loss_with_state_trains_as_in_a_plain_loop(comm, layout, in_step):
    for make_loss in LOSSES:
        found = fit(make_loss=make_loss, in_step=in_step, comm=comm, **LAYOUTS[layout])
        assert_plain(found, train_plainly(make_loss=make_loss))


@pytest.mark.sampled(1)
@in_each_layout
def body_a_layer_with_state_trains_as_in_a_plain_loop(comm, layout):
    for layer in (*LAYERS, Mean):
        assert_plain(fit(layer, comm=comm, **LAYOUTS[layout]), train_plainly(layer))


@pytest.mark.sampled(1)
@in_each_layout
def body_a_resume_gives_the_unbroken_run(comm, layout):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "restore": "auto", "comm": comm, **LAYOUTS[layout]}
        fit(Sums, ClassCounts, epochs=1, **options)
        assert_plain(fit(Sums, ClassCounts, **options), train_plainly(Sums, ClassCounts))
        assert_plain(fit(Sums, ClassCounts, **options), train_plainly(Sums, ClassCounts))  # the finished run


@pytest.mark.sampled(2)
@in_each_layout
@pytest.mark.parametrize("restores_best", [False, True])
def body_an_attribute_that_changes_late_is_that_of_the_validation(comm, layout, restores_best):
    options = {"labels": WRONG_Y, "restore_best_weights": restores_best, **LAYOUTS[layout]}
    model, loss, history = fit(SecondEpoch, comm=comm, **options)
    epoch = 1 if restores_best else EPOCHS
    assert model[0].scale.item() == pytest.approx(1.1 ** (5 * (epoch - 1)))
    assert score(model, loss, WRONG_Y) == pytest.approx(history["epochs"][epoch - 1]["val_loss"])


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
def body_every_rank_gets_the_state_of_the_best_validation(comm, mode):
    model, loss, history = fit(Sums, ClassCounts, labels=WRONG_Y, restore_best_weights=True, mode=mode, comm=comm)
    assert score(model, loss, WRONG_Y) == pytest.approx(history["best_weights"]["value"])
