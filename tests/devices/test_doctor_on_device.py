"""`nnlo doctor` on the stand-in: its table of GPUs, and its sums with paths that are well and that fail."""

import json
import re

import pytest

from tests.support.device_jobs import launch_on_devices

pytestmark = pytest.mark.standin

SCRIPT = "tests.mpi.scripts.doctor_on_standin"
BY_MPI = "GPU sums by MPI"
BY_TORCH = "GPU sums by torch"
WELL = r"5 steps of 2 workers agree with the host; 33 MB are all-reduced in buckets at [\d.]+ GB/s or more"


def run_doctor(ranks, fault, *flags):
    result = launch_on_devices(ranks, "-m", SCRIPT, fault, "--json", *flags)
    document, _ = json.JSONDecoder().raw_decode(result.stdout[result.stdout.index("{") :])
    return result.code, {verdict["name"]: verdict for verdict in document["verdicts"]}


def test_a_wrong_sum_is_found_and_the_other_path_is_named():
    code, verdicts = run_doctor(2, "miscounts", "--split-batches")
    assert code == 1
    assert verdicts["GPUs"]["found"].endswith(": rank 0 standin:0, rank 1 standin:0 (standin)")
    assert (verdicts[BY_MPI]["status"], verdicts[BY_TORCH]["status"]) == ("ok", "fail")
    assert re.fullmatch(WELL, verdicts[BY_MPI]["found"])
    assert verdicts[BY_TORCH]["fix"] == "give --collective-backend mpi"


@pytest.mark.sweep
def test_a_wrong_copy_to_the_host_is_found():
    code, verdicts = run_doctor(2, "downloads", "--split-batches")
    assert code == 1
    assert (verdicts[BY_MPI]["status"], verdicts[BY_TORCH]["status"]) == ("fail", "ok")


@pytest.mark.sweep
def test_both_paths_are_well_beside_a_master():
    code, verdicts = run_doctor(3, "none")
    assert code == 0, verdicts
    assert all(re.fullmatch(WELL, verdicts[name]["found"]) for name in (BY_MPI, BY_TORCH)), verdicts


@pytest.mark.sweep
def test_a_path_that_ends_the_job_was_named_before():
    result = launch_on_devices(2, "-m", SCRIPT, "raises", "--split-batches")
    assert result.code != 0, result
    last = [line for line in result.stderr.splitlines() if line.startswith("trying")][-1]
    assert BY_TORCH in last and last.endswith("give --collective-backend mpi"), result


@pytest.mark.sweep
def test_a_path_that_hangs_is_named():
    code, verdicts = run_doctor(2, "hangs", "--split-batches", "--timeout", "30")
    assert code != 0
    assert (verdicts[BY_MPI]["status"], verdicts[BY_TORCH]["status"]) == ("ok", "fail")
    assert verdicts[BY_TORCH]["fix"] == "give --collective-backend mpi"


def test_a_training_on_devices_agrees_with_ddp():
    code, verdicts = run_doctor(2, "none", "--train")
    assert code == 0, verdicts
    assert all(verdicts[name]["found"].startswith("agree") for name in ("float32 weights", "float64 weights"))
    assert "2 ranks on standin, batches of 64, DDP over standin_ccl" in verdicts["speed"]["found"]


@pytest.mark.sweep
def test_ranks_that_share_a_device_are_compared_with_ddp_on_the_cpu():
    code, verdicts = run_doctor(2, "shares", "--train")
    assert code == 0, verdicts
    assert verdicts["float64 weights"]["found"].startswith("agree")
    assert verdicts["speed"]["found"].endswith("no ratio, since DDP could train only on the CPU")


@pytest.mark.sweep
def test_wrong_sums_on_devices_make_the_weights_disagree():
    code, verdicts = run_doctor(2, "miscounts", "--train")
    assert code == 1
    assert all(verdicts[name]["found"].startswith("disagree") for name in ("float32 weights", "float64 weights"))
