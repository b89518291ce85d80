"""The best weights survive a divergence, and the scores of other validation data do not count."""

import shutil
from pathlib import Path

import h5py
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import nnlo
from nnlo.checkpoint.store import SavedCheckpoint
from nnlo.cli.training import command
from nnlo.drivers import OptimizationDriver
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.resolve.training import build_manager
from nnlo.tensors.module_state import encode_extra
from nnlo.training.best_weights import restore_best
from nnlo.training.save_best import SaveBest
from tests.support.driving import write_h5
from tests.support.stateful_generators import record_warnings

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
OTHER = "other validation data"
RESCORED = "the new score counts"
OPTIONS = {"loss": "mse", "optimizer": "sgd", "lr": 0.05, "batch": 40, "split_batches": True, "verbose": False}
NAMED = {"output": "out", "trial_name": "t"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text("import torch\ndef get_model():\n    return torch.nn.Linear(4, 1, bias=False)\n")


def train_plainly(steps):
    model = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(X), Y).backward()
        optimizer.step()
    return model


def assert_weights(pattern, steps):
    [path] = Path().glob(pattern)
    torch.testing.assert_close(torch.load(path)["weight"], train_plainly(steps).weight)


def fit(val_data, epochs, train_data=(X, Y), model=None, **changes):
    options = OPTIONS | {"checkpoint": "cp", "restore": "auto", "seed": 0} | changes
    return nnlo.fit(model or train_plainly(0), train_data, val_data, epochs=epochs, **options)


def write_files(folder, y=Y):
    Path(folder).mkdir(exist_ok=True)
    write_h5(f"{folder}/a.h5", features=X[:20].numpy(), labels=y[:20].numpy())
    write_h5(f"{folder}/b.h5", features=X[20:].numpy(), labels=y[20:].numpy())
    return [f"{folder}/a.h5", f"{folder}/b.h5"]


def test_a_divergence_leaves_the_best_weights_in_a_file_and_in_the_checkpoint():
    with pytest.raises(TrainingError, match=r"inf or nan.*of epoch 2, are in out/\w+_t_weights.pt"):
        options = {"restore_best_weights": True, "checkpoint_interval": 5, **NAMED}
        fit((X, Y), 30, schedule=lambda epoch: 1 if epoch < 2 else 1e30, **options)
    assert_weights("out/*_weights.pt", 2)
    write_files("data")
    flags = "--model net.py --loss mse --val-data data/a.h5 --restore cp --evaluate --restore-best-weights"
    scores = build_manager(command(), command().parse(flags.split()), None, verbose=False).evaluate()
    assert scores["val_loss"] == pytest.approx((train_plainly(2)(X) - Y)[:20].square().mean().item(), rel=1e-5)


def test_only_changed_buffers_are_written():
    model = nn.BatchNorm1d(2)
    model.running_var[0] = torch.nan
    version = model.running_var._version
    tensors = {"running_mean": torch.ones(2), "running_var": model.running_var.clone()}
    restore_best({"tensors": tensors, "extra": encode_extra({}), "best": {}}, model, {})
    assert model.running_mean.tolist() == [1, 1]
    assert model.running_var._version == version


def test_the_best_weights_get_a_new_score_and_the_patience_starts_anew(caplog):
    options = {"restore_best_weights": True, "save_best": "val_loss", "keep_best": "val_loss", **NAMED}
    options["early_stopping"] = "val_loss,<,2"
    options["scheduler"] = lambda optimizer: torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2)
    assert len(fit((X, -Y), 7, **options)["epochs"]) == 3
    with pytest.raises(OptionsError, match=OTHER):
        fit((X, 9 * Y), 7, **options)
    options["early_stopping"] = "val_loss,<,3"
    history = fit((X, 9 * Y), 7, **options)
    assert caplog.text.count(RESCORED) == 1
    assert history["best_weights"]["epoch"] == 7
    assert SavedCheckpoint(Path("cp", Path("cp/best").read_text().strip())).manifest["epoch"] == 7
    for ending in ("best", "weights"):
        assert_weights(f"out/*_{ending}.pt", 7)


@pytest.mark.parametrize("split_batches", [True, False])
def test_best_weights_that_are_still_the_best_stay_with_their_new_score(split_batches):
    saver = SaveBest()
    options = {"restore_best_weights": True, "split_batches": split_batches, **NAMED}
    first = fit((X, -Y), 2, callbacks=[SaveBest()], **options)
    history = fit((X, -2 * Y), 4, callbacks=[saver], **options)
    score = (train_plainly(1)(X) + 2 * Y).square().mean().item()
    assert history["best_weights"] == first["best_weights"] | {"value": pytest.approx(score)}
    assert (saver.best, saver.epoch) == (pytest.approx(score), 1)
    assert history["epochs"][-1]["loss"] == pytest.approx((train_plainly(3)(X) - Y).square().mean().item())
    assert_weights("out/*_best.pt", 1)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, y, order=slice(None)):
        self.y = y
        self.order = order

    def __iter__(self):
        return zip(X[self.order], self.y[self.order], strict=True)


@pytest.mark.parametrize("kind", ["files", "dataset", "sampler", "stream"])
def test_copies_and_other_batches_are_the_same_data(kind, caplog):
    def make(y, direction):
        if kind == "files":
            return write_files(f"job{direction}", y)[::direction]
        if kind == "sampler":
            return DataLoader(TensorDataset(X, y), 8, sampler=list(range(30))[::direction])
        return DataLoader(Stream(y) if kind == "stream" else list(zip(X, y, strict=True)), 8)

    fit(make(Y, 1), 1, val_batch=9, restore_best_weights=True)
    fit(make(Y, -1), 2, restore_best_weights=True)
    assert "saved run" not in caplog.text
    fit(make(-Y, -1), 3, restore_best_weights=True)
    assert RESCORED in caplog.text


def test_the_best_files_are_validated_on_another_stream():
    options = {"save_best": "val_loss", **NAMED}
    fit(DataLoader(Stream(-Y), 8), 2, **options)
    fit(DataLoader(Stream(9 * Y), 8), 4, **options)
    assert_weights("out/*_best.pt", 4)


ORDER = torch.randperm(40, generator=torch.Generator().manual_seed(1))


def write_shuffled_file():
    write_h5("shuffled.h5", features=X[ORDER].numpy(), labels=-Y[ORDER].numpy())
    return "shuffled.h5"


#: The samples (X, -Y) in other forms.
SAME_SAMPLES = {
    "shuffled arrays": lambda: (X[ORDER], -Y[ORDER]),
    "float64": lambda: (X[ORDER].double().numpy(), -Y[ORDER].double().numpy()),
    "subset": lambda: Subset(TensorDataset(X.flip(0), -Y.flip(0)), ORDER),
    "shuffled file": write_shuffled_file,
    "list": lambda: list(zip(X[ORDER], -Y[ORDER], strict=True)),
    "stream": lambda: DataLoader(Stream(-Y, ORDER), 8),
}


def resume_with(first, second, **options):
    """Train for two jobs, in which val_loss only rises; returns the epoch of the final weights."""
    options |= {"restore_best_weights": True, "save_best": "val_loss", **NAMED}
    fit(first, 2, **options)
    return fit(second, 4, **options)["best_weights"]["epoch"]


@pytest.mark.parametrize("form", SAME_SAMPLES)
def test_the_same_samples_in_another_order_or_container_keep_the_best_weights(form, caplog):
    assert resume_with((X, -Y), SAME_SAMPLES[form]()) == 1
    assert_weights("out/*_best.pt", 1)
    assert "saved run" not in caplog.text


def test_a_split_resumes_with_moved_and_reordered_files(caplog):
    fit(None, 1, write_files("one"), train_split=0.8)
    fit(None, 2, write_files("two"), train_split=0.8)
    fit(None, 3, write_files("two")[::-1], train_split=0.8)
    assert "saved run" not in caplog.text


def test_another_val_batch_changes_the_score_of_a_summed_loss(caplog):
    for epochs, size in ((1, 10), (2, 10), (3, 20)):
        fit((X, Y), epochs, loss=lambda output, y: (output - y).abs().sum(), val_batch=size, restore_best_weights=True)
        assert (RESCORED in caplog.text) == (size == 20)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"train_data": (X, -Y)}, "other training data"),
        ({"loss": "huber"}, "the loss"),
        ({"lr": 0.1}, "0.05.*0.1"),
        ({"weight_decay": 0.1}, "weight_decay=0.1"),
        ({"clip_norm": 1.0}, "clip_norm=1.0"),
        ({"scheduler": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1)}, "StepLR"),
    ],
)
def test_a_finished_run_is_the_result_only_of_its_own_data_and_settings(changes, said):
    first = fit((X, Y), 2)
    assert fit((X, Y), 2)["epochs"] == first["epochs"]
    with pytest.raises(OptionsError, match=f"{said}.*nothing is left to train"):
        fit((X, Y), 2, **changes)
    assert len(fit((X, Y), 3, **changes)["epochs"]) == 3


@pytest.mark.slow
def test_the_callbacks_of_keras_start_anew():
    from nnlo.keras.backend import import_keras

    keras = import_keras()
    for y, epochs in ((Y, 2), (9 * Y, 6)):
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
        callbacks = [
            keras.callbacks.EarlyStopping(patience=1, restore_best_weights=True),
            keras.callbacks.ReduceLROnPlateau(patience=1),
            keras.callbacks.ModelCheckpoint("b.weights.h5", save_best_only=True, save_weights_only=True),
        ]
        fit((X, y), epochs, model=model, callbacks=callbacks)
    for path, steps in (("b.weights.h5", 6), ("earlier1_b.weights.h5", 2)):
        model.load_weights(path)
        torch.testing.assert_close(torch.tensor(model.get_weights()[0].T), train_plainly(steps).weight)


def test_a_search_resumes_on_moved_files_but_not_on_others():
    Path("space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
    flags = "--model net.py --loss mse --epochs 1 --search-space space.json --hyper-opt random --checkpoint s"

    def search(folder, trials):
        data = f"--train-data {folder}/a.h5 --val-data {folder}/b.h5"
        OptimizationDriver.search(f"{flags} {data} --opt-restore --num-iterations {trials}".split())

    write_files("one")
    search("one", 1)
    Path("one").rename("two")
    search("two", 2)
    assert Path("s/trials.jsonl").read_text().count('"done"') == 2
    write_files("three", -Y)
    with pytest.raises(OptionsError, match="is of another search: --train-data"):
        search("three", 3)


def test_the_error_for_a_damaged_file_says_how_to_go_on():
    files = write_files("data")
    with h5py.File(files[1], "w") as file:
        file["labels"] = Y.numpy()
        chunk = file.create_dataset("features", data=X.numpy(), chunks=(5, 4), compression="gzip").id.get_chunk_info(5)
    options = {"split_batches": False, "batch": 5}
    fit(None, 1, files, **options)
    with Path(files[1]).open("r+b") as file:
        file.seek(chunk.byte_offset)
        file.write(bytes(chunk.size))
    with pytest.raises(DataError, match=r"b.h5.*intact copy.*on_bad_file='skip'"):
        fit(None, 2, files, **options)
    assert fit(None, 2, files, on_bad_file="skip", **options)["epochs"][1]["skipped"]
    Path(files[1]).write_bytes(b"damaged")
    with pytest.raises(DataError, match=r"b.h5.*a resumed run needs all its samples"):
        fit(None, 3, files, **options)


@pytest.mark.parametrize("trial_name", ["t", None])
@pytest.mark.parametrize("brought", [("cp", "out"), ("cp",)])
def test_a_moved_run_keeps_its_best_weights_or_warns(brought, trial_name, monkeypatch, tmp_path):
    """The labels of the validation are negated, so the first epoch is the best."""

    def train_in(folder, epochs):
        monkeypatch.chdir(tmp_path / folder)
        monkeypatch.setattr("nnlo.reporting.files.time_stamp", lambda: folder)
        saver = SaveBest()
        with record_warnings() as texts:
            fit((X, -Y), epochs, callbacks=[saver], output="out", trial_name=trial_name)
        return (saver.best, saver.epoch), texts

    Path("first").mkdir()
    Path("second").mkdir()
    best, _ = train_in("first", 2)
    for name in brought:
        Path(name).rename(tmp_path / "second" / name)
    shutil.rmtree(tmp_path / "first")
    resumed_best, texts = train_in("second", 4)

    if "out" in brought:
        assert resumed_best == best
        assert_weights(f"out/*_{trial_name or 'second'}_best.pt", 1)
        assert texts == []
    else:
        assert resumed_best[1] == 3
        assert_weights(f"out/*_{trial_name or 'second'}_best.pt", 3)
        assert [f"_{trial_name or 'first'}_best.pt along" in text for text in texts] == [True]
