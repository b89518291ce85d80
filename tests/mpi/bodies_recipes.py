"""Bodies for test_recipes.py: a recipe that stale gradients ruin."""

from tests.support.recipes import MOMENTUM, cnn, fit_digits


def body_sgd_with_momentum_learns_as_in_allreduce(comm):
    allreduce = fit_digits(cnn(), comm, mode="allreduce", epochs=12, schedule="cosine", **MOMENTUM)["epochs"][-1]
    default = fit_digits(cnn(), comm, epochs=12, schedule="cosine", **MOMENTUM)["epochs"][-1]
    assert allreduce["val_acc"] > 0.9
    assert default["val_acc"] > allreduce["val_acc"] - 0.02
    assert default["staleness"]["max"] == 0


def body_rounds_count_batches(comm):
    history = fit_digits(cnn(), comm, epochs=None, rounds=10, **MOMENTUM)
    assert history["epochs"][-1]["samples"] == 10 * 32
