"""If no mode is named, a master that has a GPU to itself trains too, and all ranks share the validation."""

import json

import pytest
import torch

from tests.support.device_jobs import launch_on_devices
from tests.support.driving import write_h5
from tests.support.jobs import labelled

pytestmark = pytest.mark.slow


@pytest.fixture
def use_gpus(device, monkeypatch):
    """A function that lets all ranks of later jobs see the same GPUs, and so many of them."""

    def use(count):
        if device.type == "standin":
            monkeypatch.setenv("STANDIN_DEVICES", str(count))
            monkeypatch.setenv("STANDIN_UUID", "host")
        elif device.type != "cuda" or torch.cuda.device_count() < count:
            pytest.skip(f"needs {count} GPUs that CUDA_VISIBLE_DEVICES selects")
        else:
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(count))))

    return use


@pytest.fixture
def run_case(device, tmp_path):
    def run(case, ranks=3):
        program = "-m", "mpi4py", "-m", "tests.support.training_master"
        result = launch_on_devices(ranks, *program, device.type, case, tmp_path)
        assert result.code == 0, result
        return result

    return run


@pytest.fixture
def run_driver(device, tmp_path):
    """A function that runs TrainingDriver on two ranks and a few samples, with its output in `tmp_path`."""
    x, y = labelled(100)
    for name, rows in (("train", slice(40)), ("val", slice(40, 80)), ("test", slice(80, None))):
        write_h5(tmp_path / f"{name}.h5", features=x[rows], labels=y[rows])
    driver = "tests.support.standin" if device.type == "standin" else "nnlo.drivers.TrainingDriver"
    common = ["--model", "mlp", "--model-params", "inputs=8,hidden=4,classes=4", "--batch", "10", "--epochs", "2"]
    common += ["--train-data", tmp_path / "train.h5", "--val-data", tmp_path / "val.h5", "--output", tmp_path]

    def run(*flags):
        result = launch_on_devices(2, "-m", driver, *common, *flags)
        assert result.code == 0, result
        return result

    return run


@pytest.mark.parametrize(
    "case", ["own_gpus", "limited_gpus", "users_code", "callbacks", "stored_runs", "refused", "manager"]
)
def test_three_ranks_on_three_gpus_train_as_a_plain_loop(use_gpus, run_case, case):
    use_gpus(3)
    run_case(case)


@pytest.mark.parametrize("gpus", [1, 2])
def test_a_master_that_would_share_a_gpu_does_not_train(use_gpus, run_case, gpus):
    use_gpus(gpus)
    run_case("shared_gpu")


@pytest.mark.standin
def test_ranks_that_each_see_their_own_gpu_under_the_same_number_all_train(run_case, monkeypatch):
    monkeypatch.setenv("STANDIN_DEVICES", "1")
    monkeypatch.delenv("STANDIN_UUID", raising=False)
    run_case("callbacks")


@pytest.mark.parametrize(
    ("case", "gpus", "workers"),
    [("search", 4, (2, 2)), ("search", 3, (2, 1)), ("function_search", 4, (2, 2)), ("function_search", 3, (1, 2))],
)
def test_the_master_of_a_block_trains_unless_another_block_has_its_gpu(
    use_gpus, run_case, tmp_path, case, gpus, workers
):
    use_gpus(gpus)
    result = run_case(case, ranks=5)
    assert {path.name for path in tmp_path.iterdir()} == {f"rank 1 has {workers[0]}", f"rank 3 has {workers[1]}"}
    if case == "search":
        assert f"{sum(workers)} of 5 ranks compute gradients" in result.stdout + result.stderr


def test_a_keras_model_shares_its_validation_unless_its_loss_is_the_users(use_gpus, run_case):
    pytest.importorskip("keras")
    use_gpus(3)
    run_case("keras_losses")


def test_the_driver_gives_the_same_scores_in_both_layouts(use_gpus, run_driver, tmp_path):
    use_gpus(2)
    (tmp_path / "off.yaml").write_text("master_trains: false\n")
    cases = {"default": [], "flag": ["--no-master-trains"], "file": ["--config", tmp_path / "off.yaml"]}
    scores = []
    for name, flags in cases.items():
        log = run_driver("--trial-name", name, "--test-data", tmp_path / "test.h5", *flags).stderr
        history = json.loads((tmp_path / f"mlp_{name}_history.json").read_text())
        assert history.get("processes") == (None if flags else 2)
        assert ("computes on 2 GPUs" in log) == (not flags)
        scores.append([history["epochs"][-1]["val_loss"], history["test"]["loss"]])
    assert scores[1:] == [pytest.approx(scores[0], rel=1e-3)] * 2


def test_a_dry_run_shows_that_all_ranks_train_and_validate(use_gpus, run_driver):
    use_gpus(2)
    report = run_driver("--dry-run").stdout
    assert "2 workers; a dry run" in report and "each in 2 parts" in report and "40 samples, on all ranks" in report
