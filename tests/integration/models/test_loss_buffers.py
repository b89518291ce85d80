"""The buffers of a loss module are treated as the model's are."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted, TrainingError
from tests.support.side_state import (
    LOSSES,
    VAL_X,
    VAL_Y,
    WRONG_Y,
    ClassCounts,
    RunningMean,
    assert_plain,
    build,
    fit,
    is_whole,
    loader,
    score,
    train_plainly,
)

in_both_places = pytest.mark.parametrize("in_step", [False, True], ids=["loss", "step"])


def world(ranks):
    return VirtualWorld(ranks) if ranks > 1 else None


class Preempt(nnlo.Callback):
    def __init__(self, at):
        self.at = at

    def on_train_batch_end(self, batch, logs):
        if logs["samples"] == self.at:
            self.manager.signals.caught = "SIGUSR1"


class Reset(nnlo.Callback):
    def on_train_begin(self, logs):
        self.loss = self.manager.job.loss.function

    def on_epoch_end(self, epoch, logs):
        self.loss.mean.zero_()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("ranks", [3, 1, 4])
@in_both_places
@pytest.mark.parametrize("make_loss", LOSSES)
def test_training_and_validation_equal_a_plain_loop(make_loss, in_step, ranks):
    found = fit(make_loss=make_loss, in_step=in_step, comm=world(ranks))
    assert_plain(found, train_plainly(make_loss=make_loss))
    assert found[1].training
    assert is_whole(found[2]) == (in_step and ranks > 1 and make_loss is not RunningMean)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script.*")
def test_the_probes_leave_no_trace_in_a_scripted_loss():
    assert_plain(fit(make_loss=lambda: torch.jit.script(RunningMean())), train_plainly(make_loss=RunningMean))


@pytest.mark.parametrize("ranks", [1, 3])
def test_micro_batches_change_the_buffers_of_a_gathered_loss_once(ranks):
    found = fit(make_loss=ClassCounts, micro_batch=3, comm=world(ranks))
    assert_plain(found, train_plainly(make_loss=ClassCounts))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("before", "after"), [(3, 3), (1, 1), (1, 3), (3, 1)])
@in_both_places
@pytest.mark.parametrize("make_loss", LOSSES)
def test_a_resume_gives_the_unbroken_run(tmp_path, make_loss, in_step, before, after):
    options = {"make_loss": make_loss, "in_step": in_step, "checkpoint": tmp_path, "restore": "auto"}
    with pytest.raises(Preempted):
        fit(comm=world(before), callbacks=[Preempt(at=84)], **options)
    expected = train_plainly(make_loss=make_loss)
    assert_plain(fit(comm=world(after), callbacks=[Preempt(at=0)], **options), expected)
    assert_plain(fit(comm=world(after), callbacks=[Preempt(at=0)], **options), expected)  # the finished run


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["downpour", "easgd", "local", "dsgd"])
def test_a_named_mode_resumes_with_the_buffers_and_with_another_loss(tmp_path, mode):
    options = {"mode": mode, "checkpoint": tmp_path, "restore": "auto"}
    fit(epochs=1, comm=world(3), **options)
    history = fit(make_loss=ClassCounts, epochs=2, comm=world(3), **options)[2]
    assert any("has not stored the loss's buffer '<loss>.counts'" in text for text in history["warnings"])
    model, loss, history = fit(make_loss=ClassCounts, epochs=3, comm=world(3), **options)
    assert loss.calls[0] > 4
    assert history["epochs"][-1]["val_loss"] == pytest.approx(score(model, loss))
    assert len(fit(epochs=4, comm=world(3), **options)[2]["epochs"]) == 4


def test_the_same_loss_object_resumes_without_a_warning(tmp_path):
    loss = RunningMean()
    options = {"make_loss": lambda: loss, "checkpoint": tmp_path, "restore": "auto"}
    fit(epochs=1, **options)
    found = fit(**options)
    assert_plain(found, train_plainly(make_loss=RunningMean))
    assert not found[2].get("warnings")


def test_a_resume_gives_a_constant_buffer_its_values_back(tmp_path):
    fit(make_loss=RunningMean, epochs=1, checkpoint=tmp_path)
    loss = RunningMean()
    loss.temperature += 1
    found = fit(make_loss=lambda: loss, restore=tmp_path)
    assert_plain(found, train_plainly(make_loss=RunningMean))
    assert ["'<loss>.temperature' gets the saved run's values" in text for text in found[2]["warnings"]] == [True]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("make_loss", LOSSES)
def test_the_best_weights_come_with_their_buffers(make_loss, ranks):
    model, loss, history = fit(make_loss=make_loss, labels=WRONG_Y, restore_best_weights=True, comm=world(ranks))
    assert history["best_weights"]["epoch"] < len(history["epochs"])
    assert score(model, loss, WRONG_Y) == pytest.approx(history["best_weights"]["value"])


def test_the_saved_weights_load_into_the_users_model(tmp_path):
    model, _, _ = fit(make_loss=ClassCounts, output=tmp_path, comm=world(3))
    fresh = build()
    fresh.load_state_dict(torch.load(next(tmp_path.glob("*_weights.pt"))))
    torch.testing.assert_close(fresh.state_dict(), model.state_dict())


def test_an_evaluation_uses_the_buffers_and_leaves_them():
    model, loss, scores = train_plainly(make_loss=ClassCounts)
    assert nnlo.evaluate(model, (VAL_X, VAL_Y), loss=loss, batch=4)["loss"] == pytest.approx(scores[-1])
    assert score(model, loss) == scores[-1]


def test_a_callback_in_one_process_resets_a_buffer():
    expected = train_plainly(make_loss=RunningMean, after_epoch=lambda loss: loss.mean.zero_())
    model, _, history = fit(make_loss=RunningMean, callbacks=[Reset()])
    torch.testing.assert_close(model.state_dict(), expected[0].state_dict())
    assert not history.get("warnings")


def test_a_callback_beside_several_workers_cannot_reset_a_buffer():
    with pytest.raises(TrainingError, match=r"a callback has changed 'loss\.mean'"):
        fit(make_loss=RunningMean, callbacks=[Reset()], comm=world(3))


def test_a_fixed_teacher_stays_out_of_checkpoints(tmp_path):
    teacher = nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 3)).double().eval()

    def step(model, batch):
        return (model(batch[0]) - teacher(batch[0]).detach()).square().mean()

    options = {"step": step, "checkpoint": tmp_path, "restore": "auto", "verbose": False}
    nnlo.fit(build(), loader(), epochs=1, **options)
    teacher[0].running_mean += 1
    nnlo.fit(build(), loader(), epochs=2, **options)
    assert teacher[0].running_mean.tolist() == [1] * 6


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ranks", [1, 3])
def test_each_trial_of_a_search_starts_with_the_given_buffers(ranks):
    def make_model(unused):
        return build()

    options = {"loss": RunningMean(), "optimizer": "sgd", "lr": 0.2, "epochs": 3, "hyper_opt": "grid", "verbose": False}
    result = nnlo.search(make_model, {"unused": [1, 2]}, loader(), (VAL_X, VAL_Y), comm=world(ranks), **options)
    best = min(train_plainly(make_loss=RunningMean)[2])
    assert [trial["value"] for trial in result.trials] == pytest.approx([best, best])
