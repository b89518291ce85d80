"""The commands open the output folders of format 1, and finish them with the results that the release reaches."""

import json
import shutil
from pathlib import Path

import pytest

from tests.released import commands
from tests.released.trainings import FORMAT1, assert_close, read_expected, unpack

pytestmark = pytest.mark.usefixtures("inputs")
needs_mpirun = pytest.mark.skipif(not commands.MPIRUN.exists(), reason="no mpirun beside this interpreter")
PNG = b"\x89PNG"


@needs_mpirun
@pytest.mark.slow
def test_preempted_training_resumes():
    unpack("folders", "run", "run")
    commands.launch("TrainingDriver", commands.TRAINING)
    assert_close(commands.training_result(), read_expected("commands")["training"])


@needs_mpirun
@pytest.mark.slow
def test_preempted_search_resumes():
    unpack("folders", "search", "search")
    record = Path("search/trials.jsonl")
    stored = record.read_bytes()
    commands.launch("OptimizationDriver", commands.SEARCH)
    assert_close(commands.search_result(), read_expected("commands")["search"])
    assert record.read_bytes().startswith(stored)
    added = [json.loads(line) for line in record.read_bytes().removeprefix(stored).splitlines()]
    assert {line["number"] for line in added} == {1, 2, 3}, "the finished trial must not be repeated"


@pytest.mark.slow
def test_unfinished_experiment_resumes_in_its_folder():
    unpack("folders", "experiments", "experiments")
    (folder,) = Path("experiments").iterdir()
    finished = {path: path.stat().st_mtime_ns for path in folder.glob("runs/*.json")}
    commands.call("ExperimentDriver", commands.EXPERIMENT)
    assert list(Path("experiments").iterdir()) == [folder]
    assert len(finished) == 3
    assert {path: path.stat().st_mtime_ns for path in finished} == finished, "finished runs must not be repeated"
    assert_close(commands.experiment_result(), read_expected("commands")["experiment"])
    assert len((folder / "summary.csv").read_text().splitlines()) == 1 + 4


def test_plot_results_opens_the_experiment():
    unpack("folders", "experiments", "experiments")
    (folder,) = Path("experiments").iterdir()
    commands.call("PlotResults", f"{folder} --metric val_loss --x epochs --output results.png")
    assert Path("results.png").read_bytes().startswith(PNG)


def test_plot_history_opens_the_history():
    shutil.copy(FORMAT1 / "history.json", "stored_history.json")
    commands.call("PlotHistory", "stored_history.json --output curves.png --report report.html")
    assert Path("curves.png").read_bytes().startswith(PNG)
    last_loss = read_expected("commands")["training"]["val_loss"][-1]
    assert f"{last_loss:.4g}" in Path("report.html").read_text()
