"""The job scripts of examples/slurm, as they stand, on a Slurm of one node."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nnlo.data.prepare import prepare
from tests.mpi.launch import IMPLEMENTATIONS, PREFIX, environment_of
from tests.mpi.slurm import Ended, Slurm, missing

SCRIPTS = Path(__file__).parents[2] / "examples" / "slurm"
DONE = Ended("COMPLETED", "0:0")
RANKS, SECONDS = 3, 180
pytestmark = pytest.mark.timeout(600)
WAYS = [
    ("mpich", "train_srun_mpich.sh"),
    ("openmpi", "train_srun_openmpi.sh"),
    ("mpich", "train_mpirun.sh"),
    ("openmpi", "train_mpirun.sh"),
]


@pytest.fixture(scope="module")
def slurm() -> Iterator[Slurm]:
    if reason := missing():
        pytest.skip(reason)
    with Slurm(cpus=8) as made:
        yield made


@pytest.fixture
def variables(mpi: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """What a site would have in the environment of this MPI."""
    data = tmp_path_factory.getbasetemp() / "data"
    prepare("digits", data)
    chosen = IMPLEMENTATIONS[mpi]
    own = {"VENV": str(PREFIX), "MPIRUN": str(chosen.mpirun), "NNLO_DATA": str(data)}
    return {**environment_of(chosen), **own}


def tasks(count: int) -> list[str]:
    """Flags of sbatch for ranks with one core each, since the scripts ask for more cores than this node has."""
    return [f"--ntasks={count}", "--cpus-per-task=1"]


def need(slurm: Slurm, kind: str) -> None:
    """Skips where srun has not the plugin, or where it does not load."""
    done = slurm.run(["srun", f"--mpi={kind}", "--ntasks=1", "true"], timeout=20)
    if done.returncode:
        pytest.skip(f"srun --mpi={kind} does not work here (Debian's pmix wants libpmix-dev): {done.stderr.strip()}")


def history(folder: Path, job: str) -> dict[str, Any]:
    (path,) = folder.glob(f"results/*_{job}_history.json")
    found: dict[str, Any] = json.loads(path.read_text())
    return found


def told(folder: Path) -> str:
    (path,) = folder.glob("*.log")
    return path.read_text()


@pytest.mark.parametrize(("mpi", "script"), WAYS, indirect=["mpi"])
def test_ranks_of_a_job_train_together(
    slurm: Slurm, mpi: str, script: str, variables: dict[str, str], tmp_path: Path
) -> None:
    if "srun" in script:
        need(slurm, {"mpich": "pmi2", "openmpi": "pmix"}[mpi])
    train = ["--model", "mlp", "--epochs", "2"]
    job = slurm.submit(SCRIPTS / script, *tasks(RANKS), arguments=train, variables=variables, cwd=tmp_path)
    assert slurm.ended(job, SECONDS) == DONE, told(tmp_path)
    found = history(tmp_path, job)
    assert len(found["hosts"]) == RANKS and set(found["epochs"][-1]["ranks"]) == {"1", "2"}
    assert found["epochs"][-1]["val_acc"] > 0.6
    assert not slurm.left()


@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_every_rank_of_the_script_for_gpus_trains(slurm: Slurm, variables: dict[str, str], tmp_path: Path) -> None:
    need(slurm, "pmi2")
    script = tmp_path / "train.sh"  # this node has no GPUs to ask for
    script.write_text(re.sub("#SBATCH --gpus-per-node.*\n", "", (SCRIPTS / "train_gpus.sh").read_text()))
    size = ["--nodes=1", "--ntasks-per-node=2", "--cpus-per-task=1"]
    train = ["--model", "mlp", "--epochs", "1", "--device", "cpu"]
    job = slurm.submit(script, *size, arguments=train, variables=variables, cwd=tmp_path)
    assert slurm.ended(job, SECONDS) == DONE, told(tmp_path)
    assert set(history(tmp_path, job)["epochs"][-1]["ranks"]) == {"1", "2"}


def test_ranks_that_srun_does_not_join_are_refused(
    slurm: Slurm, mpi: str, variables: dict[str, str], tmp_path: Path
) -> None:
    script = SCRIPTS / {"mpich": "train_srun_mpich.sh", "openmpi": "train_srun_openmpi.sh"}[mpi]
    job = slurm.submit(script, *tasks(2), variables={**variables, "PMI": "none"}, cwd=tmp_path)
    assert slurm.ended(job, SECONDS) == Ended("FAILED", "2:0"), told(tmp_path)
    lines = [line for line in told(tmp_path).splitlines() if line.startswith("TrainingDriver: ")]
    assert len(lines) == 1 and "2 processes were started by srun and MPI sees one" in lines[0]
    assert {"mpich": "srun --mpi=pmi2", "openmpi": "srun --mpi=pmix"}[mpi] in lines[0]
    assert not (tmp_path / "results").exists()


def told_to_leave(slurm: Slurm, job: str, folder: Path, when: str) -> None:
    """Send what `#SBATCH --signal=B:USR1@60` does, once the job's log says `when`."""
    deadline = time.monotonic() + SECONDS
    while not list(folder.glob("*.log")) or not re.search(when, told(folder)):
        assert time.monotonic() < deadline, slurm.logs()
        time.sleep(0.02)
    slurm.ask("scancel", "--batch", "--signal=USR1", job)


@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_a_job_whose_time_is_nearly_up_is_queued_again_and_goes_on(
    slurm: Slurm, variables: dict[str, str], tmp_path: Path
) -> None:
    need(slurm, "pmi2")
    train = ["--model", "mlp", "--batch", "10", "--epochs", "20"]
    script = SCRIPTS / "requeue.sh"
    job = slurm.submit(script, *tasks(RANKS), arguments=train, variables=variables, cwd=tmp_path)
    told_to_leave(slurm, job, tmp_path, when="epoch +1/")
    assert slurm.ended(job, SECONDS) == DONE, told(tmp_path)
    said, found = told(tmp_path), history(tmp_path, job)
    assert slurm.field(job, "Restarts") == "1"
    assert said.count("stopped by SIGUSR1 after checkpoint") == said.count("goes on from checkpoint") == 1
    assert [entry["epoch"] for entry in found["epochs"]] == list(range(1, 21))
    assert 0 < found["restored"][0]["samples"] < found["epochs"][-1]["samples"]
    assert json.loads((tmp_path / "checkpoints" / job / "status.json").read_text())["state"] == "done"
    assert not slurm.left()


@pytest.mark.parametrize("mpi", ["mpich"], indirect=True)
def test_a_search_goes_on_where_its_line_is_given_again(
    slurm: Slurm, variables: dict[str, str], tmp_path: Path
) -> None:
    need(slurm, "pmi2")
    script, given = SCRIPTS / "search.sh", {**variables, "BLOCK": "2"}
    search = ["--model", "mlp", "--epochs", "5", "--hyper-opt", "random", "--num-iterations", "3"]
    job = slurm.submit(script, *tasks(5), arguments=search, variables=given, cwd=tmp_path)
    told_to_leave(slurm, job, tmp_path, when="running [12]")
    assert slurm.ended(job, SECONDS) == Ended("FAILED", "85:0"), told(tmp_path)
    again = slurm.submit(script, *tasks(5), arguments=search, variables=given, cwd=tmp_path)
    assert slurm.ended(again, SECONDS) == DONE, slurm.logs()
    said = (tmp_path / f"nnlo-search-{again}.log").read_text()
    assert "goes on" in said and "3/3 trials" in said, said
    assert len((tmp_path / "search" / "results.csv").read_text().splitlines()) == 4
    assert not slurm.left()
