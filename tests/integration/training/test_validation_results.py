"""What follows from a validation, a stop or a lower rate, takes effect where it does in a plain loop."""

import logging

import pytest
import torch
from safetensors.torch import load_file

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted
from nnlo.training.snapshots import list_snapshots
from tests.support.callbacks import Told
from tests.support.worsening import assert_like_plain_loop, fit, plateau


class StopAfterThird(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.stop_training = epoch == 2


class HalveFromSecond(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        if epoch:
            self.manager.lr /= 2


def world(workers):
    return VirtualWorld(1 + workers) if workers > 1 else None


@pytest.mark.sampled(5)
@pytest.mark.parametrize("workers", [3, 1])
@pytest.mark.parametrize(
    ("rule", "epochs"),
    [
        ({"early_stopping": "val_loss,<,2"}, 3),
        ({"early_stopping": "val_loss,~<,2"}, 4),
        ({"target_metric": "val_loss,>,0"}, 1),
        ({"target_metric": "loss,>,0"}, 1),
        ({"callbacks": [StopAfterThird()]}, 3),
    ],
)
def test_split_batches_stop_with_the_epoch_of_a_plain_loop(rule, epochs, workers):
    result = fit(world(workers), 9, restore_best_weights=False, **rule)
    assert_like_plain_loop(result, epochs)
    assert result[1]["outcome"] == "stopped"


def test_a_stop_within_an_epoch_has_the_validated_weights_and_a_last_snapshot(tmp_path):
    options = {"validate_every": 2, "target_metric": "val_loss,>,0", "snapshots_per_epoch": 1, "output": tmp_path}
    weight, history = fit(world(3), 9, **options)
    assert [entry["samples"] for entry in history["validations"] + history["epochs"]] == [16, 16]
    epoch, path = list_snapshots(next(tmp_path.glob("*_snapshots")))[-1]
    assert epoch == pytest.approx(2 / 3, abs=1e-4)
    assert torch.equal(load_file(path)["weight"], weight)


@pytest.mark.parametrize("samples", [24, 48])
def test_a_preemption_does_not_move_the_stop(samples, tmp_path):
    options = {"early_stopping": "val_loss,<,2", "scheduler": plateau, "checkpoint": tmp_path, "restore": "auto"}
    options["restore_best_weights"] = False
    with pytest.raises(Preempted):
        fit(world(3), 9, callbacks=[Told(samples)], **options)
    assert_like_plain_loop(fit(world(2), 9, **options), 3, plateau)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("workers", "splits"), [(3, True), (1, True), (1, False)])
@pytest.mark.parametrize("lowering", [{"scheduler": plateau}, {"callbacks": [HalveFromSecond()]}])
def test_an_extended_run_has_the_rates_of_a_plain_loop(lowering, workers, splits, tmp_path):
    options = {"split_batches": splits, "checkpoint": tmp_path, "restore": "auto", **lowering}
    for epochs in (2, 3, 5):
        assert_like_plain_loop(fit(world(workers), epochs, **options), epochs, plateau)


def test_a_rule_counts_on_in_an_extended_run_and_the_best_weights_stay(tmp_path):
    options = {"early_stopping": "val_loss,<,3", "save_best": "val_loss", "output": tmp_path, "trial_name": "t"}
    for epochs in (2, 9):
        result = fit(world(3), epochs, checkpoint=tmp_path / "checkpoints", restore="auto", **options)
    best = fit(world(3), 1)[0]
    assert len(result[1]["epochs"]) == 4
    assert torch.equal(result[0], best)
    assert torch.equal(load_file(tmp_path / "Linear_t_best.safetensors")["weight"], best)


@pytest.mark.parametrize(("rounds", "warns"), [(7, True), (6, False)])
def test_more_rounds_warn_if_the_scheduler_was_stepped_within_an_epoch(rounds, warns, tmp_path, caplog):
    for total in (rounds, 12):
        fit(None, None, rounds=total, scheduler=plateau, checkpoint=tmp_path, restore="auto")
    assert ("ended within epoch" in caplog.text) == warns


def test_the_log_says_once_what_a_plateau_follows(caplog):
    with caplog.at_level(logging.INFO, "nnlo"):
        fit(None, 1, scheduler=plateau)
    assert caplog.messages.count("ReduceLROnPlateau follows val_loss") == 1
