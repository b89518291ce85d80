"""nnlo doctor --train over real MPI: trainings that agree, faults that must not pass, and what is left behind."""

import json
import re
import sys

import pytest

from tests.mpi.launch import launch

pytestmark = pytest.mark.slow

#: The doctor with a short timed training, after the statements of a test. Each rank may be a host with its own disk.
PROGRAM = """
import os, socket, sys, tempfile, time
import torch
from nnlo.doctor import training
from nnlo.main import main
from nnlo.runtime.launcher import launched_rank
training.TIMED_STEPS = 4
training.TIMED_LOCAL_BATCH = 4
rank = launched_rank()
tempfile.tempdir = os.path.abspath(f"disk{{rank}}")
os.mkdir(tempfile.tempdir)
{statements}
main(["doctor", "--train", "--json", *sys.argv[1:]])
"""
SEPARATE_HOSTS = """
from types import SimpleNamespace
training.socket = SimpleNamespace(gethostname=lambda: f"host{rank}")
"""
#: Rank 1 gives nnlo gradients that are wrong by 0.1 %, which rounding could explain in float32.
SLIGHTLY_WRONG = """
fit = training.fit
def faulty_fit(model, *arguments, **options):
    if rank == 1:
        model[-1].register_full_backward_pre_hook(lambda _, gradients: (1.001 * gradients[0],))
    return fit(model, *arguments, **options)
training.fit = faulty_fit
"""
HANGS_IN_DDP = """
if rank == 1:
    training.train_with_ddp = lambda *_: time.sleep(1000)
"""


def run_doctor(ranks, folder, statements="", *flags, mpi="mpich"):
    program = [sys.executable, "-c", PROGRAM.format(statements=statements), *flags]
    result = launch(ranks, program, mpi=mpi, timeout=100, cwd=folder)
    document, _ = json.JSONDecoder().raw_decode(result.stdout[result.stdout.index("{") :])
    assert not list(folder.glob("*/nnlo-doctor-*"))
    return result.code, {verdict["name"]: verdict for verdict in document["verdicts"]}


def test_three_ranks_without_a_shared_folder_agree_with_ddp(tmp_path):
    code, verdicts = run_doctor(3, tmp_path, SEPARATE_HOSTS)
    assert code == 0, verdicts
    assert verdicts["float32 weights"]["found"].startswith("agree after 4 steps")
    assert re.match("agree .* from DDP, .* from one CPU process", verdicts["float64 weights"]["found"])
    assert re.match(r"nnlo has [\d.]+ times the speed of DDP: .*3 ranks on cpu", verdicts["speed"]["found"])
    assert "MPICH" in verdicts["libraries"]["found"]


@pytest.mark.sweep
def test_a_small_fault_on_one_rank_does_not_pass(tmp_path):
    code, verdicts = run_doctor(2, tmp_path, SLIGHTLY_WRONG)
    assert code == 1
    assert (verdicts["float32 weights"]["status"], verdicts["float64 weights"]["status"]) == ("ok", "fail")
    assert verdicts["float64 weights"]["found"].startswith("disagree")


def test_a_folder_that_one_rank_cannot_write_is_named(tmp_path):
    code, verdicts = run_doctor(2, tmp_path, "if rank == 1: os.rmdir(tempfile.tempdir)")
    assert code == 1
    assert re.search("disk1/.* cannot be written .*: set TMPDIR", verdicts["training"]["found"])


@pytest.mark.sweep
@pytest.mark.parametrize(("ranks", "launcher"), [(None, "mpich"), (1, "mpich"), (2, "openmpi")])
def test_other_launches_agree(tmp_path, ranks, launcher):
    code, verdicts = run_doctor(ranks, tmp_path, mpi=launcher)
    assert code == 0, verdicts
    assert verdicts["float64 weights"]["status"] == "ok"


@pytest.mark.sweep
def test_a_training_that_hangs_is_named(tmp_path):
    code, verdicts = run_doctor(2, tmp_path, HANGS_IN_DDP, "--timeout", "20")
    assert code != 0
    assert "the float32 training with DDP" in verdicts["training"]["found"]
