"""OptimizationDriver over real mpirun: searches on blocks of ranks, killed, told to leave and gone on with."""

from __future__ import annotations

import csv
import os
import signal
import time
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any

import pytest

from nnlo.checkpoint.store import RECORD_FILE, find_latest_checkpoint
from nnlo.data.prepare import prepare
from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.trial import Status, Trial
from tests.mpi.forked import DRAWS_CURVES
from tests.mpi.launch import Job, Result, available, launch
from tests.support.fronts import assert_weights_are_kept, front_of

DRIVER = "OptimizationDriver"
EPOCHS = 40  # enough for a trial to be told in the midst of it
SPACE = "width: {type: integer, low: 4, high: 32}\nlr: {low: 1.0e-4, high: 1.0e-1, log: true}\n"
MODEL = """
import os, signal, torch
from pathlib import Path

rank = os.environ.get("PMIX_RANK") or os.environ.get("PMI_RANK")

Path(f"rank-{{rank}}").write_text(str(os.getpid()))

def dies(name, whom=rank):
    if not Path(name).exists():
        Path(name).touch()
        os.kill(int(Path(f"rank-{{whom}}").read_text()), signal.SIGKILL)

class Net(torch.nn.Sequential):
    steps = 0
    def forward(self, x):
        self.steps += self.training
        {forward}
        return super().forward(x)

def get_model(width=8):
    {before}
    return Net(torch.nn.Flatten(), torch.nn.Linear(784, width), torch.nn.Linear(width, 10))

get_model.data_sets = ("digits",)
get_model.defaults = {{"loss": "categorical_crossentropy", "batch": 50}}
"""


def model(before: str = "pass", forward: str = "pass") -> str:
    return MODEL.format(before=before, forward=forward)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder for prepared data that holds the digits."""
    folder = tmp_path_factory.mktemp("data")
    prepare("digits", folder)
    return folder


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "space.yaml").write_text(SPACE)
    (tmp_path / "model.py").write_text(model())
    return tmp_path


def line(*flags: str, epochs: int = 2, trials: int = 4) -> list[str]:
    given = ["--model", "model.py", "--search-space", "space.yaml", "--checkpoint", "base"]
    return [DRIVER, *given, "--epochs", str(epochs), "--num-iterations", str(trials), *flags]


def searched(folder: Path, home: Path, *flags: str, np: int = 5, **how: Any) -> Result:
    return launch(np, line(*flags, **how), timeout=100, cwd=folder, env={"NNLO_DATA": str(home)})


def survived(np: int, folder: Path, home: Path, *flags: str, count: int = 1) -> Result:
    """A search whose ranks survive the loss of others, on Open MPI."""
    how: dict[str, Any] = {"mpi": "openmpi", "flags": ("--with-ft", "ulfm"), "env": {"NNLO_DATA": str(home)}}
    result = launch(np, line(*flags, trials=count), timeout=100, cwd=folder, **how)
    assert result.code == 0, result
    return result


def trials(folder: Path) -> dict[int, Trial]:
    found = read_trial_journal(folder / "base")
    return {} if found is None else {trial.number: trial for trial in found.trials}


@pytest.mark.quick
def test_the_literal_line_leaves_all_that_it_should(home: Path, tmp_path: Path) -> None:
    command = [DRIVER, "--model", "mnist", "--block-size", "3", "--epochs", "2", "--num-iterations", "4"]
    result = launch(7, command, timeout=110, cwd=tmp_path, env={"NNLO_DATA": str(home), DRAWS_CURVES: "1"})
    assert result.code == 0, result
    assert "4/4 trials" in result.stderr and "best of 4 trials: #" in result.stdout, result
    left = tmp_path / "mnist_search"
    assert {path.name for path in left.iterdir()} == {
        "trials.jsonl", "results.csv", "best_command.sh", "best_weights.safetensors", "best_weights.pt",
        "best_weights.json",
        "best.png", "parallel.png", "dependence.png", "blocks.png",
    }  # fmt: skip
    with open(left / "results.csv") as file:
        rows = list(csv.DictReader(file))
    assert [row["status"] for row in rows] == ["done"] * 4
    assert {int(row["kernel_size"]) for row in rows} <= set(range(2, 8))
    assert float(rows[0]["figure"]) == min(float(row["figure"]) for row in rows)
    _, command = (left / "best_command.sh").read_text().splitlines()
    assert command.startswith("mpirun -np 3 TrainingDriver --model mnist --epochs 2")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sign", [signal.SIGUSR1, signal.SIGKILL])
def test_a_search_that_was_stopped_goes_on(sign: signal.Signals, home: Path, folder: Path) -> None:
    """Trials that had ended are kept; those that were running go on from their own checkpoints."""
    flags = ("--checkpoint-interval", "1", "--opt-restore")
    with Job(5, line(*flags, epochs=EPOCHS, trials=3), cwd=folder, env={"NNLO_DATA": str(home)}) as job:
        deadline = time.monotonic() + 60
        while not in_the_midst(folder):
            assert time.monotonic() < deadline and job.process.poll() is None, job.result()
            time.sleep(0.02)
        if sign is signal.SIGKILL:
            for pid in job.processes():
                os.kill(pid, sign)
        else:
            job.send_signal(sign)
        result = job.finish(timeout=20)
    before = trials(folder)
    done = {number: trial for number, trial in before.items() if trial.status is Status.DONE}
    if sign is signal.SIGUSR1:
        assert result.code == 85 and f"{DRIVER}: stopped by SIGUSR1: --opt-restore goes on" in result.stderr, result
    running = [trial.number for trial in before.values() if trial.status is Status.RUNNING]
    kept = {number: figures_kept(folder / "base" / f"trial-{number:04d}") for number in running}
    assert any(kept.values()), "one was running that had a checkpoint"
    again = searched(folder, home, *flags, epochs=EPOCHS, trials=3)
    assert again.code == 0, again
    after = trials(folder)
    assert [after[number].status for number in range(3)] == [Status.DONE] * 3
    assert all(after[number] == trial for number, trial in done.items())
    for number, figures in kept.items():
        assert len(after[number].figures) == EPOCHS
        if len(figures) < EPOCHS:  # one whose end was not recorded is trained anew
            assert list(after[number].figures[: len(figures)]) == figures
    assert f"goes on after {len(done)} trial" in again.stderr, again


def in_the_midst(folder: Path) -> bool:
    """Whether the last of three trials, for which another one had to end, has begun and has a checkpoint."""
    last = trials(folder).get(2)
    return last is not None and last.status is Status.RUNNING and any((folder / "base" / "trial-0002").glob("0*"))


def figures_kept(folder: Path) -> list[float]:
    """Those of the epochs that the last checkpoint of a trial has behind it."""
    saved = find_latest_checkpoint(folder)
    return [entry["val_loss"] for entry in saved.read_tree(RECORD_FILE)["history"]["epochs"]] if saved else []


@pytest.mark.sweep
def test_trials_fail_alone(home: Path, folder: Path) -> None:
    """One that cannot be built, and one that raises on one rank in the midst of its training."""
    late = "assert not (len(self[1].bias) == 10 and rank in '24' and self.steps > 9), 'too late'"
    (folder / "model.py").write_text(model("assert width != 8, f'{width} is too narrow'", late))
    (folder / "space.yaml").write_text("width: [8, 16, 24, 10]\n")
    result = searched(folder, home, "--hyper-opt", "grid")
    assert result.code == 0, result
    found = {trial.parameters["width"]: trial for trial in trials(folder).values()}
    assert {width: trial.status for width, trial in found.items()} == {
        8: Status.FAILED, 10: Status.FAILED, 16: Status.DONE, 24: Status.DONE,
    }  # fmt: skip
    assert "8 is too narrow" in str(found[8].reason) and "AssertionError: too late" in str(found[10].reason)
    assert "Traceback" not in result.stderr, result


@pytest.mark.sweep
@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_other_blocks_do_what_a_lost_one_had(home: Path, folder: Path) -> None:
    """A worker of the first block dies, and the block goes on without it; then the master of the second block dies."""
    worker = "rank == '2' and self.training and self.steps > 5 and dies('worker')"
    master = "rank == '4' and not self.training and Path('worker').exists() and dies('master')"
    (folder / "model.py").write_text(model(forward=f"{worker}; {master}"))
    result = survived(7, folder, home, "--block-size", "3", count=6)
    assert (folder / "worker").exists() and (folder / "master").exists()
    assert [trial.status for trial in trials(folder).values()] == [Status.DONE] * 6
    assert "rank 2 is lost: it no longer answers (on " in result.stderr, result
    assert result.stderr.count("block 2 is lost: rank 4 is lost") == 1, result


@pytest.mark.sweep
@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_a_block_goes_on_without_a_rank_that_died_as_it_was_idle(home: Path, folder: Path) -> None:
    """A worker of the first block kills one of the second, which has to go on when the first loses its master."""
    idle = "rank == '2' and self.training and self.steps > 5 and dies('idle', '5')"
    master = "rank == '1' and not self.training and Path('idle').exists() and dies('master')"
    (folder / "model.py").write_text(model(forward=f"{idle}; {master}"))
    result = survived(7, folder, home, "--block-size", "3")
    (trial,) = trials(folder).values()
    assert trial.status is Status.DONE and trial.deaths == 1, result


@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_a_block_goes_on_without_a_rank_that_died_as_it_built_a_model(home: Path, folder: Path) -> None:
    (folder / "model.py").write_text(model(before="rank == '3' and dies('builder')"))
    result = survived(4, folder, home, "--block-size", "3")
    (trial,) = trials(folder).values()
    assert trial.status is Status.DONE and trial.deaths == 1, result


@pytest.mark.sweep
def test_folds_are_trained_side_by_side(home: Path, folder: Path) -> None:
    result = searched(folder, home, "--block-size", "4", "--n-fold", "2", trials=2)
    assert result.code == 0, result
    for trial in trials(folder).values():
        assert (
            trial.status is Status.DONE and len(trial.folds) == 2 and trial.figure == pytest.approx(fmean(trial.folds))
        )
        assert trial.spread == pytest.approx(pstdev(trial.folds))


@pytest.mark.sweep
def test_pruned_trials_rest_and_the_best_go_on(home: Path, folder: Path) -> None:
    result = searched(folder, home, "--pruner", "asha:reduction=2", epochs=4, trials=8)
    assert result.code == 0, result
    found = trials(folder).values()
    assert {trial.status for trial in found} == {Status.DONE, Status.PRUNED}
    assert all(len(trial.figures) == 4 for trial in found if trial.status is Status.DONE)
    assert all(len(trial.figures) in (1, 2) for trial in found if trial.status is Status.PRUNED)
    assert not list((folder / "base").glob("trial-*")), "what does not go on leaves no checkpoints"


def test_ranks_that_do_not_divide_are_refused(home: Path, folder: Path) -> None:
    result = searched(folder, home, "--block-size", "3")
    own = [text for text in result.stderr.splitlines() if text.startswith(f"{DRIVER}: ")]
    assert result.code == 2 and len(own) == 1, result
    assert "--block-size 3: 5 ranks are not a dispatcher and blocks of 3: start 4 or 7" in own[0]
    assert not (folder / "base").exists()


@pytest.mark.sweep
def test_a_search_with_two_objectives_is_killed_and_resumed(home: Path, folder: Path) -> None:
    """Trial 5 waits for the kill, while others are paused or complete."""
    waits = 'while width == 31 and not Path("killed").exists(): Path("waits").touch(); __import__("time").sleep(0.1)'
    (folder / "model.py").write_text(model(before=waits))
    points = ";".join(f"width={width},lr=0.003" for width in (4, 8, 16, 6, 12, 31))
    flags = ("--objectives", "val_acc,max", "parameters,min", "--pruner", "asha:reduction=2", "--opt-restore")
    flags += ("--hyper-opt", "random", "--points-to-evaluate", points)
    with Job(5, line(*flags, trials=8), cwd=folder, env={"NNLO_DATA": str(home)}) as job:
        job.wait_until((folder / "waits").exists)
        job.wait_until(lambda: any(trial.status is Status.DONE for trial in trials(folder).values()))
        job.kill()
    (folder / "killed").touch()
    before = trials(folder)
    assert before[5].status is Status.RUNNING
    again = launch(5, line(*flags, trials=8), timeout=100, cwd=folder, env={"NNLO_DATA": str(home), DRAWS_CURVES: "1"})
    assert again.code == 0, again
    after = trials(folder)
    assert len(after) == 8 and {trial.status for trial in after.values()} <= {Status.DONE, Status.PRUNED}
    assert all(after[number] == trial for number, trial in before.items() if trial.status is Status.DONE)
    sizes = {number: 795 * trial.parameters["width"] + 10 for number, trial in after.items()}
    assert all(trial.other_figures == ((sizes[number],) * trial.epochs,) for number, trial in after.items())
    front = front_of({n: (-trial.values[0], sizes[n]) for n, trial in after.items() if trial.status is Status.DONE})
    assert len(front) > 1 and all(f"  #{number}, val_acc " in again.stdout for number in front), again
    assert_weights_are_kept(folder / "base", front)
    assert (folder / "base" / "pareto.png").exists()
