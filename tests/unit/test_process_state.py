"""The public calls leave the script's process and optimizer as they found them."""

from contextlib import nullcontext

import pytest

import nnlo
from nnlo.errors import TrainingError
from tests.support.loops import batches, classify, network, plain_sgd, running, take_step, warnings_of_nnlo
from tests.support.process_state import assert_unchanged, list_alarm_processes


def fit(model, optimizer, **options):
    nnlo.fit(model, batches(15), batches(15), step=classify, optimizer=optimizer, epochs=1, **options)


def search(model, optimizer, **options):
    options |= {"step": classify, "trials": 2, "epochs": 1}
    nnlo.search(lambda: network(), {"lr": [0.1, 0.2]}, batches(15), batches(15), **options)


def loop(model, optimizer, **options):
    run = nnlo.init(**options)
    model, optimizer, loader = run.prepare(model, optimizer, batches(15))
    take_step(run, model, optimizer, next(iter(loader)))
    run.finish()


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    ("call", "mode"), [(fit, "downpour"), (search, "downpour"), (loop, "downpour"), (loop, "allreduce")]
)
def test_nothing_stays_changed(call, mode, fails, tmp_path):
    seen = tmp_path / "alarm processes"

    class Look(nnlo.Callback):
        def on_train_end(self, logs):
            with seen.open("a") as file:
                print(*list_alarm_processes(), file=file)
            if fails:
                raise TrainingError("on purpose")

    model = network()
    optimizer = plain_sgd(model)
    options = {"mode": mode, "checkpoint": tmp_path / "saved", "stall_timeout": 100, "verbose": False}
    with assert_unchanged(optimizer), pytest.raises(TrainingError, match="on purpose") if fails else nullcontext():
        call(model, optimizer, callbacks=[Look()], **options)
    assert len(set(seen.read_text().split())) == 1, "also for all trials of a search"


def test_only_a_running_loop_warns_of_the_state_that_its_optimizer_lacks():
    model = network()
    with warnings_of_nnlo() as warnings, running(mode="downpour") as run:
        model, optimizer, loader = run.prepare(model, plain_sgd(model), batches(15))
        take_step(run, model, optimizer, next(iter(loader)))
        optimizer.state_dict()
    assert any(text.startswith("optimizer.state_dict()") for text in warnings)
    assert "state_dict" not in vars(optimizer)
