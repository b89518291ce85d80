"""The commands open the output folders of format 1, and finish them with the results that the release reaches."""

import json
import shutil
from pathlib import Path

import pytest

from tests.released import commands
from tests.released.trainings import FORMAT1, assert_close, read_expected, unpack

pytestmark = pytest.mark.usefixtures("inputs")
needs_mpirun = pytest.mark.skipif(not commands.MPIRUN.exists(), reason="no mpirun beside this interpreter")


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
def test_unfinished_experiment_is_plotted_and_completed_and_loses_no_result():
    unpack("folders", "experiments", "experiments")
    assert len(commands.read_run_files()) == 3
    commands.assert_completes_experiment(runs=4)


def test_plot_history_opens_the_history():
    shutil.copy(FORMAT1 / "history.json", "stored_history.json")
    commands.call("PlotHistory", "stored_history.json --output curves.png --report report.html")
    assert Path("curves.png").read_bytes().startswith(commands.PNG)
    last_loss = read_expected("commands")["training"]["val_loss"][-1]
    assert f"{last_loss:.4g}" in Path("report.html").read_text()
