"""An experiment over real MPI, and the same one on the virtual clock."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from nnlo.drivers import ExperimentDriver
from nnlo.experiments.results import read_result
from tests.mpi.launch import available, launch
from tests.support.experiments import results
from tests.support.studies import MODEL, assert_test_score_of_saved_weights, write_study

SMALL = """
experiment: {workers: 3, model: mlp, batch: 50, epochs: 2, seed: 4, data_split: label}
runs:
  - {name: graph, mode: dsgt, lr: [0.05, 0.1]}
  - {name: collective, mode: allreduce, lr: 0.01}
"""


@pytest.mark.parametrize("mpi", available())
@pytest.mark.sampled(mpi="openmpi")
def test_ranks_come_to_what_the_virtual_clock_says(mpi: str, tmp_path: Path) -> None:
    (tmp_path / "small.yaml").write_text(SMALL)
    line = ["ExperimentDriver", tmp_path / "small.yaml", "--folder"]
    real = launch(4, [*line, tmp_path / "real"], mpi=mpi, timeout=90)
    assert real.code == 0, real
    assert real.stdout.count("of training") == 3 and "summary.csv" in real.stdout
    with pytest.raises(SystemExit, match="0"):
        ExperimentDriver.main([str(word) for word in (*line[1:], tmp_path / "virtual", "--virtual")])
    assert results(tmp_path / "real") == results(tmp_path / "virtual")


def test_other_numbers_of_ranks_are_refused(tmp_path: Path) -> None:
    (tmp_path / "small.yaml").write_text(SMALL)
    wrong = launch(3, ["ExperimentDriver", tmp_path / "small.yaml"], mpi="mpich", timeout=60)
    assert wrong.code == 2 and "line 2: 3 workers take 4 ranks, not 3: mpirun -np 4" in wrong.stderr, wrong


def test_ranks_keep_weights_and_scores_and_report_the_modules_of_workers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    only_on_workers = "from mpi4py import MPI\nif MPI.COMM_WORLD.rank:\n    import part\n"
    Path("net.py").write_text(MODEL + only_on_workers)
    Path("part.py").write_text("")
    runs = [{"name": "small", "workers": 1}, {"name": "all", "mode": "allreduce"}]
    write_study(runs, save_model=True, worker_accuracy=True, test_data="test.h5")
    job = launch(3, ["ExperimentDriver", "study.yaml"], timeout=90, cwd=tmp_path)
    assert job.code == 0, job
    (folder,) = Path("experiments").iterdir()
    for name, workers in (("small", 1), ("all", 2)):
        assert_test_score_of_saved_weights(folder, name)
        assert len(read_result(folder / "runs" / f"{name}.json").scores["workers"]) == workers
    assert json.loads((folder / "inputs.json").read_text())["python modules"]["part"]["file"] == "../part.py"
