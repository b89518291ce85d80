"""The command lines behind the stored run, search and experiment. They run in a copy of format1/inputs.

The search starts new trainings when it resumes, so its data fit into one shuffle buffer: only there is the order of
samples in a new training fixed for all versions.
"""

import json
import sys
from importlib import import_module
from pathlib import Path

import pytest
from safetensors.torch import load_file

from tests.mpi.launch import launch as launch_ranks
from tests.released.trainings import learning_curves

DRIVERS = Path(__file__).parents[2] / "drivers"
MPIRUN = Path(sys.prefix, "bin", "mpirun")

COMMON = "--model linear.py --train-data train.list --val-data val.list --batch 8 --seed 7 --device cpu --epochs 3"
TRAINING = (
    f"{COMMON} --loss mse --optimizer adam --lr 0.05 --synchronous --shuffle-buffer 40 --trial-name stored --csv "
    "--output run --checkpoint run/checkpoint --restore auto"
)
SEARCH = (
    f"{COMMON} --loss mse --optimizer momentum --search-space space.yaml --hyper-opt random --num-iterations 4 "
    "--checkpoint search --opt-restore"
)
EXPERIMENT = "experiment.yaml --virtual --processes 1"
HISTORY = Path("run/linear_stored_history.json")
PNG = b"\x89PNG"


def call(command, arguments):
    """Run a command that needs no MPI in this process; it must succeed."""
    with pytest.raises(SystemExit) as stop:
        import_module(f"nnlo.drivers.{command}").main(arguments.split())
    assert stop.value.code == 0


def launch(command, arguments, exit_code=0):
    """Run a command on three ranks with one thread each, and check its exit code."""
    result = launch_ranks(3, [DRIVERS / f"{command}.py", *arguments.split()])
    assert result.code == exit_code, result


def read_weights(path):
    return {name: value.flatten().tolist() for name, value in load_file(path).items()}


def training_result():
    history = json.loads(HISTORY.read_text())
    (weights,) = Path("run").glob("*.safetensors")
    restored_at = [entry["samples"] for entry in history["restored"]]
    return {**read_weights(weights), **learning_curves(history), "restored_at": restored_at}


def search_result():
    lines = [json.loads(line) for line in Path("search/trials.jsonl").read_text().splitlines()[1:]]
    trials = {line["number"]: line for line in lines if line["status"] == "done"}
    result = read_weights("search/best_weights.safetensors")
    for number, trial in trials.items():
        result[f"trial {number} val_loss"] = trial["figures"]
        result |= {f"trial {number} {name}": value for name, value in trial["parameters"].items()}
    return result


def experiment_result():
    result = {}
    for path in sorted(Path("experiments").glob("*/runs/*.json")):
        curves = learning_curves(json.loads(path.read_text()))
        result |= {f"{path.stem} {key}": values for key, values in curves.items()}
    return result


def read_run_files():
    return {path: path.read_bytes() for path in Path("experiments").glob("*/runs/*.json")}


def assert_completes_experiment(runs):
    """The stored folders in `experiments` can be plotted and stay. A job trains all `runs` anew, in its own folder."""
    stored_folders = set(Path("experiments").iterdir())
    stored_runs = read_run_files()
    assert stored_runs
    for folder in stored_folders:
        call("PlotResults", f"{folder} --metric val_loss --x epochs --output {folder.name}.png")
        assert Path(f"{folder.name}.png").read_bytes().startswith(PNG)
    call("ExperimentDriver", EXPERIMENT)
    assert read_run_files().items() >= stored_runs.items()
    (folder,) = set(Path("experiments").iterdir()) - stored_folders
    assert (folder / "summary.csv").read_text().count(",done,") == runs
