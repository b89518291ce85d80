"""From the last step to the test score: best weights, test data, stored splits, exports and other scripts' files."""

import argparse
import json
import shlex
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import nnlo
from nnlo.comm import world_comm
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import DataError, OptionsError, StorageError
from nnlo.keras.backend import import_keras
from nnlo.model.weight_files import load_weights
from tests.support.disks import small_files
from tests.support.driving import COMMON, prepare_folder, refusal, run_driver, write_h5
from tests.support.jobs import labelled

X, Y = labelled(60)
#: The validation labels are wrong, so the first epoch is the best.
WORSENING = ["--val-data", "wrong.h5", "--epochs", "4", "--lr", "0.1"]
SPLIT = ["--train-split", "0.8"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    prepare_folder(tmp_path, monkeypatch)
    write_h5("wrong.h5", features=X, labels=(Y + 1) % 4)
    write_h5("test.h5", features=2 * X, labels=Y)


@pytest.fixture
def real_comm(folder, monkeypatch):
    """The test after a training needs a communicator."""
    monkeypatch.setattr(TrainingDriver, "world_comm", world_comm)


def load_model(path):
    model = nnlo.ModelPytorch(None, "mlp", inputs=8, hidden=4, classes=4).build_model().eval()
    model.load_state_dict(torch.load(path))
    return model


def score_plainly(model, x=2 * X, y=Y):
    logits = model(torch.from_numpy(x))
    loss = nn.functional.cross_entropy(logits, torch.from_numpy(y)).item()
    return {"loss": pytest.approx(loss, abs=1e-5), "acc": pytest.approx(np.mean(logits.argmax(1).numpy() == y))}


def evaluate(*flags):
    TrainingDriver.train([*COMMON, "--output", "scores", "--evaluate", *flags])
    return json.loads(Path("scores/mlp_t_evaluation.json").read_text())


@pytest.mark.usefixtures("real_comm")
def test_the_best_weights_are_saved_and_tested_and_the_training_stays_the_same():
    plain = run_driver(*WORSENING)
    history = run_driver(*WORSENING, "--restore-best-weights", "--test-data", "test.h5", "--checkpoint", "cp")
    losses = [entry["val_loss"] for entry in history["epochs"]]
    assert losses == [entry["val_loss"] for entry in plain["epochs"]]
    assert history["best_weights"]["epoch"] == 1 + np.argmin(losses) < 4
    model = load_model("mlp_t_weights.pt")
    assert min(losses) == score_plainly(model, X, (Y + 1) % 4)["loss"]
    assert history["test"] == score_plainly(model)
    assert evaluate("--restore", "cp", "--test-data", "test.h5")["test_loss"] == history["test"]["loss"]
    both = evaluate("mlp_t_weights.pt", "--test-data", "test.h5", "--val-data", "wrong.h5")
    assert (both["val_loss"], both["test_loss"]) == (min(losses), history["test"]["loss"])


@pytest.mark.parametrize(
    ("flags", "metric"),
    [(["--early-stopping", "loss,<,9"], "loss"), (["--early-stopping", "loss,<,9", "--save-best", "acc"], "acc")],
)
def test_save_best_or_else_early_stopping_names_the_metric(flags, metric):
    history = run_driver(*WORSENING, "--restore-best-weights", *flags)
    best = (min if metric == "loss" else max)(history["epochs"], key=lambda entry: entry[metric])
    assert history["best_weights"] == {"metric": metric, "value": best[metric]} | {
        name: best[name] for name in ("epoch", "samples")
    }


@pytest.mark.parametrize(("flags", "choose"), [([], min), (["--no-restore-best-weights"], lambda losses: losses[-1])])
@pytest.mark.usefixtures("real_comm")
def test_early_stopping_ends_with_the_best_weights_unless_told_otherwise(flags, choose):
    history = run_driver(*WORSENING, "--early-stopping", "val_loss,<,2", "--test-data", "test.h5", *flags)
    losses = [entry["val_loss"] for entry in history["epochs"]]
    model = load_model("mlp_t_weights.pt")
    assert min(losses) < losses[-1]
    assert choose(losses) == score_plainly(model, X, (Y + 1) % 4)["loss"]
    assert history["test"] == score_plainly(model)


def test_early_stopping_keeps_the_weights_that_have_reached_a_target():
    reached = run_driver(*WORSENING)["epochs"][-1]["val_loss"]
    run_driver(*WORSENING, "--early-stopping", "val_loss,<,9", "--target-metric", f"val_loss,>=,{reached}")
    assert reached == score_plainly(load_model("mlp_t_weights.pt"), X, (Y + 1) % 4)["loss"]


def test_a_finished_run_does_not_give_its_best_weights_for_the_last(capsys):
    flags = [*WORSENING, "--early-stopping", "val_loss,<,2", "--checkpoint", "cp", "--restore", "auto"]
    run_driver(*flags)
    capsys.readouterr()
    assert "asks for the last ones" in refusal(capsys)(*flags, "--no-restore-best-weights")


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        ["--early-stopping", "val_loss,<,2"],
        ["--early-stopping", "loss,<,2"],
        ["--early-stopping", "val_loss,<,2", "--rank-by", "last"],
        ["--early-stopping", "val_loss,<,2", "--no-restore-best-weights"],
        ["--rank-by", "best"],
    ],
    ids=str,
)
def test_the_command_of_a_search_gives_the_weights_of_its_winner(flags):
    Path("space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
    search = ["--val-data", "wrong.h5", "--epochs", "4", "--search-space", "space.json", "--num-iterations", "1"]
    OptimizationDriver.search([*COMMON, *search, *flags])
    words = shlex.split(Path("mlp_t_search/best_command.sh").read_text().splitlines()[1])
    TrainingDriver.train([*words[1:], "--trial-name", "again"])
    torch.testing.assert_close(torch.load("mlp_again_weights.pt"), torch.load("mlp_t_search/best_weights.pt"))


def test_bad_test_files_and_a_missing_metric_end_the_job_before_the_training(capsys):
    write_h5("narrow.h5", features=X[:, :5], labels=Y)
    for name in ("missing.h5", "narrow.h5"):
        message = refusal(capsys)("--test-data", name)
        assert "--test-data" in message and name in message
    assert "need --val-data" in refusal(capsys)("--restore-best-weights")
    assert not list(Path().glob("mlp_t_*"))


def test_the_winner_of_a_search_is_tested():
    Path("space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
    flags = ["--val-data", "wrong.h5", "--epochs", "3", "--search-space", "space.json", "--num-iterations", "2"]
    OptimizationDriver.search([*COMMON, *flags, "--test-data", "test.h5", "--restore-best-weights"])
    document = json.loads(Path("mlp_t_search/best_test.json").read_text())
    assert document["test"] == score_plainly(load_model("mlp_t_search/best_weights.pt"))


def test_the_split_is_that_of_the_training(capsys):
    history = run_driver(*SPLIT, "--seed", "7", "--epochs", "1", "--checkpoint", "cp")
    expected = history["epochs"][0]["val_loss"]
    capsys.readouterr()
    for source in (["mlp_t_weights.pt"], ["mlp_t_weights.safetensors"], ["--restore", "cp"]):
        assert evaluate(*source, *SPLIT)["val_loss"] == expected
    assert "warning" not in capsys.readouterr().err
    assert evaluate("mlp_t_weights.pt", "--train-split", "0.5", "--seed", "1")["val_loss"] == expected
    assert "with the share 0.8" in capsys.readouterr().err
    Path("train.list").write_text("b.h5\na.h5\n")
    assert evaluate("mlp_t_weights.pt", *SPLIT)["val_loss"] == pytest.approx(expected)
    assert "warning" not in capsys.readouterr().err


def test_trained_rows_are_refused_and_an_unknown_split_gets_a_warning(capsys):
    run_driver("--epochs", "1")
    with pytest.raises(OptionsError, match="trained on all rows"):
        evaluate("mlp_t_weights.pt", *SPLIT)
    torch.save(dict(torch.load("mlp_t_weights.pt")), "bare.pt")
    with pytest.raises(OptionsError, match="give the --seed of their training"):
        evaluate("bare.pt", *SPLIT)
    evaluate("bare.pt", *SPLIT, "--seed", "0")
    assert "and --seed, now 0," in capsys.readouterr().err


def test_a_training_from_weights_keeps_their_split():
    expected = run_driver(*SPLIT, "--seed", "7", "--epochs", "1")["epochs"][0]["val_loss"]
    Path("train.list").write_text("b.h5\na.h5\n")
    history = run_driver(*SPLIT, "--epochs", "1", "--weights", "mlp_t_weights.pt", "--lr", "1e-12")
    assert history["epochs"][0]["val_loss"] == pytest.approx(expected)


def test_own_datasets_are_scored_without_a_warning_about_the_seed(capsys):
    Path("own.py").write_text(
        "import torch\n"
        "def get_model(): return torch.nn.Linear(8, 4)\n"
        "def get_datasets(): return [(torch.eye(9, 8) + shift, torch.arange(9) % 4) for shift in (0, 1)]\n"
    )
    torch.save(nn.Linear(8, 4).state_dict(), "bare.pt")
    for seed in ([], ["--seed", "0"]):
        TrainingDriver.train(["--model", "own.py", "--evaluate", "bare.pt", *seed])
        assert "give the --seed of the training" not in capsys.readouterr().err


def test_a_lazy_model_with_loaded_weights_is_scored_and_trained():
    plain = nn.Linear(8, 4)
    for call in (nnlo.evaluate, nnlo.fit):
        model = nn.LazyLinear(4)
        model.load_state_dict(plain.state_dict())
        call(model, (X, Y))
        assert nnlo.evaluate(model, (2 * X, Y)) == score_plainly(model)


def test_the_best_epoch_of_asynchronous_workers_is_that_of_the_history():
    options = {"batch": 7, "epochs": 3, "lr": 0.1, "synchronous": False, "comm": VirtualWorld(4)}
    history = nnlo.fit(nn.Linear(8, 4), (X, Y), (X, (Y + 1) % 4), restore_best_weights=True, **options)
    best = history["best_weights"]
    assert history["epochs"][best["epoch"] - 1]["val_loss"] == best["value"]


def test_save_best_names_the_metric_without_an_output_folder():
    history = nnlo.fit(nn.Linear(8, 4), (X, Y), (X, Y), epochs=2, save_best="val_acc", restore_best_weights=True)
    assert history["best_weights"]["value"] == max(entry["val_acc"] for entry in history["epochs"])


@pytest.mark.slow
def test_another_metric_of_keras_early_stopping_gets_a_warning():
    keras = import_keras()
    for options in ({}, {"save_best": "val_acc"}):
        model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(4, activation="softmax")])
        callbacks = [keras.callbacks.EarlyStopping("val_acc")]
        history = nnlo.fit(model, (X, Y), (X, Y), epochs=1, callbacks=callbacks, restore_best_weights=True, **options)
        assert ("pass save_best='val_acc'" in str(history.get("warnings"))) == (not options)


@pytest.mark.parametrize("kind", ["val", "test"])
def test_the_metrics_are_the_only_line_of_an_evaluation_that_writes_files(capsys, kind):
    run_driver("--epochs", "1")
    capsys.readouterr()
    evaluate("mlp_t_weights.pt", f"--{kind}-data", "val.list")
    printed = capsys.readouterr()
    (line,) = printed.out.splitlines()
    assert line.startswith(f"mlp: {kind}_loss ")
    assert "scores/mlp_t_evaluation.json" in printed.err


def test_an_evaluation_that_cannot_write_its_file_fails_after_showing_the_scores(capsys):
    run_driver("--epochs", "1")
    capsys.readouterr()
    with small_files(20), pytest.raises(StorageError, match=r"evaluation\.json: cannot write"):
        evaluate("mlp_t_weights.pt", "--val-data", "val.list")
    assert capsys.readouterr().out.startswith("mlp: val_loss ")


def test_saved_weights_are_exported(capsys):
    run_driver("--epochs", "1")
    evaluate("mlp_t_weights.pt", "--val-data", "val.list", "--export", "torch-export")
    (path,) = Path("scores").glob("*.pt2")
    assert f"wrote {path}" in capsys.readouterr().err
    x = torch.from_numpy(X)
    torch.testing.assert_close(torch.export.load(path).module()(x), load_model("mlp_t_weights.pt")(x))


def test_the_checkpoints_of_other_scripts():
    def load(checkpoint):
        torch.save(checkpoint, "best.pth")
        model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
        load_weights(model, Path("best.pth"))
        return model.state_dict()

    trained = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    state = trained.state_dict()
    wrapped = nn.DataParallel(trained).state_dict()
    rest = {
        "args": argparse.Namespace(lr=1),
        "best": np.float64(0.5),
        "loss": torch.ones(()),
        "head": {"w": state["0.bias"]},
    }
    for checkpoint in (wrapped, {"state_dict": wrapped, **rest}, {"models": {"net": state}}):
        torch.testing.assert_close(load(checkpoint), state)
    with pytest.raises(DataError, match=r"several entries that fit the model, \['model'\] and \['ema'\]"):
        load({"model": wrapped, "ema": state})
    with pytest.raises(DataError, match=r"no entry that fits the model, among .*\['head'\] \(it lacks 0.weight\)"):
        load(rest)


def test_several_validation_sets_are_named_as_such():
    dataset = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    for sets in ([dataset, dataset], {"a": dataset}, [(X, Y), (X, Y)], [(X, Y), (X[:9], Y[:9])]):
        with pytest.raises(OptionsError, match=r"validation (data)?sets.*nnlo.evaluate\(\)"):
            nnlo.fit(nn.Linear(8, 4), (X, Y), sets, batch=10, verbose=False)


def test_a_scheduler_without_state_dict_may_be_left_out():
    class Warmup:
        def step(self):
            return 1

    with pytest.raises(OptionsError, match="not a Warmup: leave it out"), nnlo.init() as run:
        run.prepare(Warmup())


@pytest.mark.parametrize("source", [["mlp_t_weights.pt"], ["mlp_t_weights.safetensors"], ["--restore", "cp"]])
def test_an_evaluation_takes_the_loss_of_the_training(source):
    for name, features in (("trained.h5", -X), ("shares.h5", X)):
        write_h5(name, features=features, labels=np.full((len(X), 4), 0.25, dtype="f4"))
    Path("train.list").write_text("trained.h5\n")
    run_driver("--loss", "mse", "--val-data", "shares.h5", "--epochs", "1", "--checkpoint", "cp")
    model = load_model("mlp_t_weights.pt")
    expected = (model(torch.from_numpy(X)) - 0.25).square().mean().item()
    assert evaluate(*source, "--val-data", "shares.h5")["val_loss"] == pytest.approx(expected)
    torch.save(model.state_dict(), "bare.pt")
    with pytest.raises(OptionsError, match="are no classes"):
        evaluate("bare.pt", "--val-data", "shares.h5")


def test_an_evaluation_asks_for_the_function_that_the_weights_were_trained_with():
    Path("own.py").write_text("def loss(output, labels): return output.square().mean()\n")
    run_driver("--loss", "own.py:loss", "--epochs", "1")
    with pytest.raises(OptionsError, match=r"trained with the loss 'own\.py:loss'.*give --loss"):
        evaluate("mlp_t_weights.pt", "--val-data", "test.h5")
    scores = evaluate("mlp_t_weights.pt", "--val-data", "test.h5", "--loss", "categorical_crossentropy")
    assert {"loss": scores["val_loss"], "acc": scores["val_acc"]} == score_plainly(load_model("mlp_t_weights.pt"))


@pytest.mark.parametrize("rows", [60, 2])
def test_other_data_are_split_as_the_user_says(rows):
    write_h5("test.h5", features=-X[:rows], labels=Y[:rows])
    run_driver(*SPLIT, "--epochs", "1")
    torch.save(dict(torch.load("mlp_t_weights.pt")), "bare.pt")
    Path("train.list").write_text("test.h5\n")
    stored, bare = (
        evaluate(*flags, "--train-split", "0.5") for flags in (["mlp_t_weights.pt"], ["bare.pt", "--seed", "0"])
    )
    assert stored["val_loss"] == bare["val_loss"]
