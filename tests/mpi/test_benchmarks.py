"""Every script in benchmarks/ runs to its results with --quick."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest

from benchmarks.helpers.hosts import missing
from nnlo.tensors import fused
from tests.mpi.launch import IMPLEMENTATIONS, available, forking_prefix, launch

FOLDER = Path(__file__).parents[2] / "benchmarks"
SCRIPTS = {path.stem: path for group in (".", "studies", "micro") for path in sorted((FOLDER / group).glob("*.py"))}
del SCRIPTS["helpers"]
#: The scripts that compare nnlo's speed with DDP's in `allreduce`, and those that check nnlo's results.
HEADLINES = ("split", "sizes", "batch_shares", "multi_host", "simulated_faults", "fsdp")
NEED_HOSTS = ("compression", "multi_host", "restarts", "parameter_servers")
#: What a script prints last, if that is not a row of a table.
RESULTS = {
    "malloc_settings": r"^freed memory kept +\d",
    "loader_processes": r"^fork +\d",
    "step": r"^trigger, driver +\d",
    "loss_terms": r"^fit, two terms +\d",
    "simulated_faults": r"[1-9]\d* workers lost, 0 faults",
    "gans": r"^gan3d: error \d",
    "fsdp": r"the weights differ by 0$",
    "master_memory": r"400 updates in",
}
TABLE_ROW = r"^\|.*\| \d[^|]*\|"


def run_quickly(name, folder, *arguments):
    """The output of a script, all of whose processes are forks."""
    command = [SCRIPTS[name], "--quick", *arguments]
    variables = {"NNLO_BENCHMARK_PYTHON": str(forking_prefix() / "bin" / "python")}
    result = launch(3 if name == "master_memory" else None, command, env=variables, cwd=folder, timeout=90)
    assert result.code == 0, result
    return result.stdout


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in HEADLINES else pytest.mark.sweep)
        for name in SCRIPTS
        if name not in ("killed_workers", "regression")
    ],
)
def test_script_prints_its_results(name, tmp_path):
    if name in NEED_HOSTS and (reason := missing()):
        pytest.skip(reason)
    if name == "c_kernels" and fused.LIBRARY is None:
        pytest.skip("the loops in C are not compiled")
    output = run_quickly(name, tmp_path)
    assert re.search(RESULTS.get(name, TABLE_ROW), output, re.MULTILINE), output


@pytest.mark.sweep
@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_kills_loses_a_worker(tmp_path):
    output = run_quickly("killed_workers", tmp_path, "--mpirun", IMPLEMENTATIONS["openmpi"].mpirun)
    assert re.search(r"\| downpour \| (\d+) \| \1 \| 1 \|", output), output


@pytest.mark.sweep
def test_regression_compares_with_another_checkout(tmp_path):
    (tmp_path / ".venv").symlink_to(forking_prefix())
    (tmp_path / "benchmarks").symlink_to(FOLDER)
    output = run_quickly("regression", tmp_path, tmp_path)
    assert "| tiny | downpour | " in output
    assert re.findall(r"^\| persistent \| (\w+) \| \d", output, re.MULTILINE) == ["none", "4"]
    assert re.search(r"^\| large-peak \| peak \| \d", output, re.MULTILINE)


@pytest.mark.sweep
def test_multi_host_has_a_server_on_each_host_at_two_rates(tmp_path):
    if reason := missing():
        pytest.skip(reason)
    output = run_quickly("multi_host", tmp_path, "--tables", "servers", "--jobs", "shallow", "deep-one")
    rows = re.findall(r"^\| 2 with servers, (\w+), mpich \| ([\w, ]+) \| \d", output, re.MULTILINE)
    programs = ("DDP", "servers", "servers, pipeline", "servers, synchronous")
    assert rows == [(rate, program) for rate in ("100mbit", "1gbit") for program in programs]
    assert re.search(r"^\| 2 with one server and 6 layers, 1gbit, mpich \| servers \| \d", output, re.MULTILINE)


@pytest.mark.sweep
def test_convergence_measures_the_shapes(tmp_path):
    assert re.search(r"votes +3 bits +1 workers", run_quickly("convergence", tmp_path, "--shapes"))


@pytest.mark.sweep
def test_data_measures_a_long_list(tmp_path):
    assert re.search(TABLE_ROW, run_quickly("data", tmp_path, "--long-lists", "--only", "lzf"), re.MULTILINE)


@pytest.mark.slow
def test_a_job_of_several_epochs_holds_few_copies_of_the_weights(tmp_path):
    """The weights, their gradient and AdamW's state are four. The peak is 5.2, and varies by less than a copy."""
    layers, epochs = 12, 3
    command = [SCRIPTS["large"], "--rank", json.dumps(["object", layers, epochs, str(tmp_path)])]
    result = launch(2, [sys.executable, *command], timeout=120)
    assert result.code == 0, result
    assert 4 < json.loads(result.stdout.splitlines()[-1])["peak"] < 6
