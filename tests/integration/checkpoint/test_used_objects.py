"""A resume with objects that have trained goes on at the checkpoint's rate, wherever they stand."""

import copy
from dataclasses import dataclass
from functools import partial

import pytest
from torch.optim import SGD, Adagrad, Adam, lr_scheduler

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.loop.objects import LoopObjects
from nnlo.torch_compat import has_loaded_groups
from tests.support import loops
from tests.support.loops import Alone, assert_close, running, take_step
from tests.support.schedules import BATCH, SAMPLES, SCHEDULERS

EPOCHS = 7
PLATEAU = "ReduceLROnPlateau"
BY_HAND = "by hand"
OPTIMIZERS = {
    "sgd": lambda model, lr: SGD(model.parameters(), lr),
    "momentum": lambda model, lr: SGD(model.parameters(), lr, momentum=0.5),
    "adam": lambda model, lr: Adam(model.parameters(), lr),
    "adagrad": lambda model, lr: Adagrad(model.parameters(), lr),  # which has a state before its first step
    "own rate": lambda model, lr: SGD([{"params": model.parameters(), "lr": lr}], 0.05),  # halving reaches the default
}


def decay(optimizer, epoch):
    if epoch >= 2:
        optimizer.param_groups[0]["lr"] /= 2


class Decay(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        decay(self.manager.optimizer, epoch)


@dataclass
class Notebook:
    """Objects that outlive a training. `schedule` is one of `SCHEDULERS`, `BY_HAND` or None."""

    kind: str
    schedule: str | None
    lr: float = 0.1

    def __post_init__(self):
        self.model = loops.network()
        self.optimizer = OPTIMIZERS[self.kind](self.model, self.lr)
        self.scheduler = self.make_scheduler(self.optimizer) if self.schedule in SCHEDULERS else None

    def make_scheduler(self, optimizer):
        return SCHEDULERS[self.schedule](optimizer, EPOCHS)

    def train_epoch(self, run, loader, epoch):
        for batch in loader:
            take_step(run, self.model, self.optimizer, batch)
        if self.scheduler:
            self.scheduler.step(*[1.0] * (self.schedule == PLATEAU))
        elif self.schedule == BY_HAND:
            decay(self.optimizer, epoch)

    def train_plainly(self, epochs, first=0):
        for epoch in range(first, epochs):
            self.train_epoch(Alone(), loops.batches(BATCH, SAMPLES), epoch)
        return self

    def loop(self, epochs, **options):
        with running(**options) as run:
            loader = run.prepare(self.model, self.optimizer, self.scheduler, loops.batches(BATCH, SAMPLES))[-1]
            for epoch in run.epochs(epochs):
                self.train_epoch(run, loader, epoch)
        return self

    def fit(self, epochs, **options):
        given = {"optimizer": self.optimizer, "scheduler": self.scheduler, "step": loops.classify, "verbose": False}
        callbacks = [Decay()] if self.schedule == BY_HAND else []
        nnlo.fit(self.model, loops.batches(BATCH, SAMPLES), epochs=epochs, callbacks=callbacks, **given | options)
        return self

    def load(self, other):
        """Do what a script does with a file of its own."""
        for name in ("model", "optimizer", "scheduler"):
            if getattr(self, name):
                getattr(self, name).load_state_dict(copy.deepcopy(getattr(other, name).state_dict()))
        return self


@pytest.fixture
def resuming(tmp_path):
    return {"checkpoint": tmp_path, "restore": "auto"}


def assert_same_model(notebook, expected):
    assert_close(notebook.model.state_dict(), expected.model.state_dict())


def test_a_cell_that_is_run_again_after_an_error_decays_once(resuming, caplog):
    class Failing(Notebook):
        fails = True

        def train_epoch(self, run, loader, epoch):
            if epoch == 6 and self.fails:
                self.fails = False
                raise MemoryError
            super().train_epoch(run, loader, epoch)

    resuming["checkpoint_interval"] = 5
    notebook = Failing("sgd", BY_HAND)
    with pytest.raises(MemoryError):
        notebook.loop(EPOCHS, **resuming)
    assert_same_model(notebook.loop(EPOCHS, **resuming), Notebook("sgd", BY_HAND).train_plainly(EPOCHS))
    assert "restore" not in caplog.text


@pytest.mark.parametrize("options", [{}, {"split_batches": True}, {"mode": "local"}])
def test_a_checkpoint_after_which_the_loop_goes_on_has_the_weights_of_its_own_step(options, tmp_path):
    whole = Notebook("momentum", None).loop(3, checkpoint=tmp_path, checkpoint_interval=1, keep=3, **options)
    for name in ("000001", "000002"):
        assert_same_model(Notebook("momentum", None).loop(3, restore=tmp_path / name, **options), whole)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("saved", "used"), [(1, 5), (4, 5), (5, 5), (5, 3)])
@pytest.mark.parametrize("origin", ["nnlo", "file"])
@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize("schedule", [BY_HAND, PLATEAU, "StepLR", "SequentialLR", "LambdaLR"])
@pytest.mark.parametrize("train", [Notebook.loop, Notebook.fit])
def test_used_objects_resume_as_new_ones_do(train, schedule, kind, origin, saved, used, resuming, caplog):
    train(Notebook(kind, schedule), saved, **resuming)
    notebook = Notebook(kind, schedule)
    if origin == "nnlo":
        train(notebook, used)
    else:
        notebook.load(Notebook(kind, schedule).train_plainly(used))
    if (origin, schedule, saved) == ("file", BY_HAND, 1) and kind not in ("adam", "adagrad"):
        # SGD counts no steps, so its first decay after the checkpoint looks like a rate that the script has lowered.
        train(notebook, 6, **resuming)
        assert "the saved run had" in caplog.text
        return
    assert_same_model(train(notebook, 6, **resuming), Notebook(kind, schedule).train_plainly(6))
    # The checkpoints of that run still have the start of the first one.
    resumed = train(Notebook(kind, schedule), EPOCHS, **resuming)
    assert_same_model(resumed, Notebook(kind, schedule).train_plainly(EPOCHS))
    assert "restore" not in caplog.text


@pytest.mark.parametrize("train", [Notebook.loop, partial(Notebook.fit, scheduler_interval="epoch")])
def test_a_cycled_momentum_is_that_of_the_checkpoint(train, resuming, caplog):
    train(Notebook("momentum", "OneCycleLR"), 2, **resuming)
    notebook = train(Notebook("momentum", "OneCycleLR").train_plainly(5), EPOCHS, **resuming)
    assert_same_model(notebook, Notebook("momentum", "OneCycleLR").train_plainly(EPOCHS))
    assert "restore" not in caplog.text


@pytest.mark.parametrize(
    "options", [{"mode": "allreduce", "split_batches": True}, {"mode": "downpour", "n_servers": 2}]
)
def test_all_ranks_get_a_saved_rate_that_has_not_decayed_yet(options, resuming):
    Notebook("momentum", PLATEAU).fit(1, comm=VirtualWorld(3), **resuming, **options)
    notebook = Notebook("momentum", PLATEAU).train_plainly(5).fit(EPOCHS, comm=VirtualWorld(3), **resuming, **options)
    assert_same_model(notebook, Notebook("momentum", PLATEAU).train_plainly(EPOCHS))


def test_a_scheduler_function_gets_the_initial_rate_of_a_used_optimizer(resuming, caplog):
    notebook = Notebook("momentum", None)
    for epochs in (3, EPOCHS):
        notebook.fit(epochs, scheduler=lambda optimizer: SCHEDULERS["LambdaLR"](optimizer, EPOCHS), **resuming)
    assert_same_model(notebook, Notebook("momentum", "LambdaLR").train_plainly(EPOCHS))
    assert "restore" not in caplog.text


@pytest.mark.parametrize("train", [Notebook.loop, Notebook.fit])
def test_a_new_plateau_scheduler_for_a_used_optimizer_decays_once(train, resuming):
    notebook = train(Notebook("sgd", PLATEAU), 4, **resuming)
    notebook.scheduler = lr_scheduler.ReduceLROnPlateau(notebook.optimizer, "min", 0.5, 1, 200, "abs")
    assert_same_model(train(notebook, EPOCHS, **resuming), Notebook("sgd", PLATEAU).train_plainly(EPOCHS))


@pytest.mark.parametrize("train", [Notebook.loop, Notebook.fit])
def test_a_scheduler_that_is_ahead_keeps_the_saved_settings_with_a_warning(train, resuming, caplog):
    train(Notebook("sgd", "StepLR"), 2, **resuming)
    notebook = Notebook("sgd", "StepLR").train_plainly(5)
    notebook.scheduler.gamma = 0.1
    assert_same_model(train(notebook, EPOCHS, **resuming), Notebook("sgd", "StepLR").train_plainly(EPOCHS))
    assert "StepLR(gamma=0.1) goes on as StepLR(gamma=0.5), since it has been used" in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize("origin", ["new", "nnlo", "file"])
@pytest.mark.parametrize("kind", ["sgd", "momentum", "adam", "adagrad"])
@pytest.mark.parametrize("train", [Notebook.loop, Notebook.fit])
def test_a_rate_that_the_script_has_changed_holds(train, kind, origin, resuming):
    notebook = train(Notebook(kind, None), 2, **resuming)
    if origin != "nnlo":
        notebook = Notebook(kind, None, lr=0.03).load(notebook) if origin == "file" else Notebook(kind, None, lr=0.03)
    notebook.optimizer.param_groups[0]["lr"] = 0.03
    expected = Notebook(kind, None).train_plainly(2)
    expected.optimizer.param_groups[0]["lr"] = 0.03
    assert_same_model(train(notebook, 4, **resuming), expected.train_plainly(4, first=2))


@pytest.mark.parametrize("epochs", [1, 2])
@pytest.mark.parametrize("kind", ["momentum", "adam"])
def test_a_rate_that_is_lowered_after_loading_a_file_holds(kind, epochs, resuming):
    Notebook(kind, None).loop(2, **resuming)
    notebook = Notebook(kind, None).load(Notebook(kind, None).train_plainly(epochs))
    notebook.optimizer.param_groups[0]["lr"] = 0.03
    assert notebook.loop(4, **resuming).optimizer.param_groups[0]["lr"] == 0.03


def test_a_fine_tuning_follows_its_script_if_the_checkpoint_does_not_say_how_it_began(resuming, monkeypatch):
    def state_dict(self, original=LoopObjects.state_dict):
        return {name: value for name, value in original(self).items() if name != "optimizer_uses"}

    monkeypatch.setattr(LoopObjects, "state_dict", state_dict)
    for epochs, rate in ((4, 0.04), (5, 0.02)):
        notebook = Notebook("adam", BY_HAND).train_plainly(1)
        notebook.optimizer.param_groups[0]["lr"] = rate
        notebook.loop(epochs, **resuming)
    assert notebook.optimizer.param_groups[0]["lr"] == pytest.approx(0.02 / 8)


@pytest.mark.parametrize("kind", ["momentum", "adam"])
def test_a_fine_tuning_that_always_begins_with_a_used_optimizer_follows_its_script(kind, resuming):
    for epochs, rate in ((4, 0.04), (5, 0.02)):
        notebook = Notebook(kind, BY_HAND).train_plainly(1)
        notebook.optimizer.param_groups[0]["lr"] = rate
        notebook.loop(epochs, **resuming)
    assert notebook.optimizer.param_groups[0]["lr"] == pytest.approx(0.02 / 8)


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_torch_shows_whether_an_optimizer_has_loaded_its_groups(kind):
    notebook = Notebook(kind, "StepLR").train_plainly(1)
    assert not has_loaded_groups(notebook.optimizer)
    assert has_loaded_groups(notebook.load(notebook).optimizer)
