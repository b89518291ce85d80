"""A search refuses what no trial can use, keeps earlier results, lets rules end trials, and warns once."""

from __future__ import annotations

import functools
import signal
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import OptionsError, Preempted, TrainingError
from nnlo.logs import LOG, SearchWarnings
from tests.support.search_calls import TRAIN, VAL, build, column

search = functools.partial(nnlo.search, hyper_opt="grid", verbose=False)
ONES = (torch.ones(20, 1), torch.ones(20, 1))


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])  # plots take seconds


def build_at_zero():
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


class StopAfter(nnlo.Callback):
    def __init__(self, epochs):
        self.epochs = epochs

    def on_epoch_end(self, epoch, logs):
        if epoch + 1 == self.epochs:
            self.manager.stop_training = True


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("pruner", "options"),
    [
        ("asha", {"target_metric": "val_loss,<,2", "split_batches": True}),
        ("asha", {"target_metric": "loss,<,2", "ema": 0.5}),
        ("asha", {"callbacks": [StopAfter(1)]}),
        ("median:grace=1,min_trials=1", {"target_metric": "val_loss,<,2"}),
    ],
)
def test_a_trial_that_is_stopped_where_the_pruner_decides_is_complete(pruner, options):
    options = {"loss": "mse", "optimizer": "sgd", "batch": 20, "epochs": 6, **options}
    result = search(build_at_zero, {"lr": [0.2, 0.05]}, ONES, ONES, pruner=pruner, **options)
    for trial in result.trials:
        epochs = nnlo.fit(build_at_zero(), ONES, ONES, lr=trial["lr"], verbose=False, **options)["epochs"]
        assert (trial["status"], trial["epochs"], trial["value"]) == ("done", len(epochs), epochs[-1]["val_loss"])


def test_a_rule_that_holds_in_the_epoch_that_outruns_a_pause_ends_the_trial():
    options = {"loss": "mse", "optimizer": "momentum", "batch": 20, "epochs": 9, "mode": "allreduce", "ema": 0.01}
    options["target_metric"] = "val_loss,<,0.3"
    result = search(build_at_zero, {"lr": [0.2]}, ONES, ONES, pruner="asha", **options)
    history = nnlo.fit(build_at_zero(), ONES, ONES, lr=0.2, verbose=False, **options)
    assert column(result, "epochs") == [len(history["epochs"])] == [3]


@pytest.mark.parametrize(
    ("space", "options", "said"),
    [
        ({"mode": ["downpour", "easgd"]}, {"master_trains": True}, "rank 0 is a parameter server"),
        ({"lr": (0.01, 0.1)}, {"mode": "downpour", "gather_loss": True}, "parts of a global batch"),
        ({"width": [2, 3]}, {"shuffle_buffer": 10}, "is for files"),
        ({"width": [2, 3]}, {"early_stopping": "val_f1,>,2"}, "val_f1: not measured"),
        ({"width": [2, 3]}, {"scheduler_interval": "step"}, "without a scheduler"),
        ({"width": [2, 3]}, {"callbacks": [StopAfter]}, "is a class: give an instance"),
        ({"width": [2, 3]}, {"n_servers": 2}, "this is one process"),
        ({"width": [2, 3]}, {"checkpoint_every": "10m"}, "name a folder"),
        ({"sync_every": (1, 9)}, {"synchronous": True, "backup_workers": 1}, "below the number of workers"),
        ({"epochs": [1, 2]}, {"mode": "local", "sync_every": 2, "post_local_from": 5}, "has no effect"),
    ],
)
def test_options_that_no_trial_can_use_are_refused_before_the_first(space, options, said):
    with pytest.raises(OptionsError, match=said):
        search(build, space, TRAIN, VAL, output="out", **options)
    assert not Path("out").exists()


def test_the_check_knows_a_loader():
    loader = DataLoader(TensorDataset(*TRAIN), 10)
    with pytest.raises(OptionsError, match="let your DataLoader"):
        search(build, {"width": [2]}, loader, VAL, drop_last=True)


@pytest.mark.parametrize(
    ("space", "options"),
    [
        ({"mode": ["downpour", "allreduce"]}, {"master_trains": True}),
        ({"metrics": ["acc", "f1"]}, {"early_stopping": "val_f1,>,2"}),
    ],
)
def test_a_search_runs_if_one_point_can_work(space, options):
    result = search(build, space, TRAIN, VAL, epochs=1, **options)
    assert sorted(column(result, "status")) == ["done", "failed"]


def succeed(trial):
    (trial.folder / "weights").write_text(str(trial.params["x"]))
    return trial.params["x"]


def fail(trial):
    raise ValueError("on purpose")


@pytest.mark.parametrize("restores", [True, False])
@pytest.mark.parametrize("space", [{"x": [1, 2]}, {"x": [3, 4]}])
def test_a_search_without_a_result_gives_way_to_the_mended_one(space, restores):
    def objective(trial):
        return (succeed if is_mended else fail)(trial)

    is_mended = False
    with pytest.raises(TrainingError, match="no trial ended well"):
        search(objective, {"x": [1, 2]}, checkpoint="base", opt_restore=restores)
    is_mended = True
    assert column(search(objective, space, checkpoint="base", opt_restore=restores), "value") == space["x"]


def test_the_advice_after_too_many_failures_works():
    def objective(trial):
        return (fail if 0 < trial.number < 4 else succeed)(trial)

    space = {"x": list(range(5))}
    with pytest.raises(TrainingError, match=r"allow more than max_failures=1, and give `opt_restore`"):
        search(objective, space, checkpoint="base", max_failures=1)
    result = search(objective, space, checkpoint="base", max_failures=3, opt_restore=True)
    assert column(result, "status") == ["done", "failed", "failed", "failed", "done"]


def read_files(folder):
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("objectives", [["val_loss", "parameters"], None])
def test_overwrite_keeps_the_earlier_results_until_there_is_a_new_one(objectives, caplog):
    def run(widths):
        options = {"epochs": 1, "checkpoint": "base", "overwrite": True, "objectives": objectives}
        return search(build, {"width": widths}, TRAIN, VAL, **options)

    run([2, 3])
    earlier = read_files("base")
    assert {"base/trials.jsonl", "base/results.csv", "base/best_weights.pt"} <= earlier.keys()
    for _ in range(2):
        with pytest.raises(TrainingError):
            run([-1])
        kept = {name.removesuffix(".earlier"): data for name, data in read_files("base").items() if ".earlier" in name}
        assert kept.keys() == earlier.keys()
        assert [name for name in kept if kept[name] != earlier[name]] == []
        assert not Path("base/best_weights.pt").exists()
    assert "base/best_weights.pt.earlier" in caplog.text
    with pytest.raises(OptionsError, match="would delete this file"):
        search(build, {"lr": [0.1]}, TRAIN, VAL, checkpoint="base", weights="base/best_weights.pt.earlier")
    run([4])
    assert not list(Path("base").rglob("*.earlier"))


def test_overwrite_keeps_the_files_of_a_function_until_a_resumed_search_has_a_result():
    def objective(trial):
        return (succeed if trial.number else fail)(trial)

    search(succeed, {"x": [7]}, checkpoint="base")
    with pytest.raises(TrainingError):
        search(objective, {"x": [1, 2]}, checkpoint="base", overwrite=True, max_failures=0)
    assert Path("base/trial-files.earlier/0000/weights").read_text() == "7"
    assert column(search(objective, {"x": [1, 2]}, checkpoint="base", opt_restore=True), "status") == ["failed", "done"]
    assert not list(Path("base").rglob("*.earlier"))


def test_each_kind_of_warning_comes_once_and_each_failure_is_named(caplog):
    class Doubting(nnlo.Callback):
        def on_train_begin(self, logs):
            LOG.warning("the rate is %g", self.manager.lr)

    options = {"epochs": 1, "n_fold": 2, "min_delta": 0.1, "callbacks": [Doubting()]}
    search(build, {"lr": [0.1, 1e-5], "width": [2, -1]}, TRAIN, **options)
    assert caplog.text.count("the rate is") == 1
    assert caplog.text.count("has no effect without") == 1
    assert caplog.text.count(" failed: ") == 2


def test_the_mended_search_does_not_inherit_the_seed_of_one_without_a_result():
    def fail(width):
        raise ValueError("on purpose")

    options = {"epochs": 1, "opt_restore": True}
    with pytest.raises(TrainingError):
        search(fail, {"width": [3]}, TRAIN, VAL, checkpoint="used", seed=7, **options)
    mended, fresh = (search(build, {"width": [4]}, TRAIN, VAL, checkpoint=name, **options) for name in ("used", "new"))
    assert mended.best_value == fresh.best_value


def test_a_search_whose_paused_trials_have_all_failed_gives_way():
    class FailAfterPause(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            if epoch == 3:
                raise ValueError("on purpose")

    options = {"pruner": "asha", "epochs": 4, "checkpoint": "base", "opt_restore": True}
    with pytest.raises(TrainingError):
        search(build, {"width": [2, 3, 4]}, TRAIN, VAL, callbacks=[FailAfterPause()], **options)
    assert "done" in column(search(build, {"width": [2, 3, 4]}, TRAIN, VAL, **options), "status")


def test_the_files_of_an_interrupted_function_are_not_deleted_unasked():
    def save(trial):
        (trial.folder / "state.txt").write_text("kept")
        signal.raise_signal(signal.SIGINT)
        trial.report(1.0, 1)

    with pytest.raises(Preempted):
        search(save, {"x": [1, 2]}, checkpoint="base")
    with pytest.raises(OptionsError, match="there is a search"):
        search(save, {"x": [1, 2]}, checkpoint="base")
    assert [path.read_text() for path in Path("base").rglob("state.txt")] == ["kept"]


@pytest.mark.parametrize("options", [{}, {"opt_restore": True}])
def test_the_files_of_failed_functions_are_not_deleted_unasked(options):
    def save_and_fail(trial):
        (trial.folder / "model.txt").write_text(str(trial.params["x"]))
        raise ValueError("on purpose")

    for x in (1, 2):
        with pytest.raises(TrainingError):
            search(save_and_fail, {"x": [x]}, checkpoint="base", **options)
    assert column(search(succeed, {"x": [3]}, checkpoint="base", **options), "status") == ["done"]
    assert [Path(f"base/earlier{x}_trial-files/0000/model.txt").read_text() for x in (1, 2)] == ["1", "2"]


def test_warnings_about_other_files_are_of_another_kind():
    warnings = SearchWarnings()
    texts = [
        "train_3.h5 is skipped in epoch 1",
        "train_3.h5 is skipped in epoch 2",
        "train_17.h5 is skipped in epoch 1",
    ]
    assert list(map(warnings.admit, texts)) == [True, False, True]


def test_searched_class_weights_may_be_none():
    result = search(
        build, {"class_weights": [None, "balanced"]}, TRAIN, VAL, epochs=1, metrics=["auc"], figure_of_merit="val_auc"
    )
    assert column(result, "status") == ["done", "done"]


def test_a_trial_has_the_older_name_for_a_float_with_a_step():
    space = {"x": {"low": 0.5, "high": 1.5, "step": 0.5}}
    result = search(lambda trial: trial.suggest_discrete_uniform("x", 0.5, 1.5, 0.5), space)
    assert sorted(column(result, "value")) == [0.5, 1.0, 1.5]
