"""`nnlo check` over real mpirun: its answers and exit codes, and that it leaves no file and no process."""

import signal
from pathlib import Path

import pytest

from tests.mpi.launch import Job, launch
from tests.support.habits.conversions import compare_answers

SCRIPT = Path(__file__).parent / "scripts" / "checked.py"


def check(folder, *words, mpi="mpich", **variables):
    """The job's result. `folder` is its working folder and its folder for temporary files, and has to stay empty."""
    env = {"TMPDIR": str(folder)} | variables
    result = launch(3, ["nnlo", "check", *words], mpi=mpi, cwd=folder, env=env)
    assert [path for path in folder.iterdir() if not path.match("ompi.*")] == [], result  # Open MPI keeps that one
    return result


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("augmented processes files batchnorm sync_batchnorm dice gather", 0, "the same: the gradients of 2 steps"),
        ("fit augmented processes files batchnorm sync_batchnorm mixup collate_whole", 0, "the same:"),
        ("fit mixup processes", 1, "it begins in the batch"),
        ("scaled", 1, "it begins in the loop before the model Net"),
        ("fit batchnorm", 1, "it begins in the layer 'norm' (BatchNorm1d)"),
        ("mask", 1, "it begins in the loss"),
        ("time_first", 1, "if your batches have time first"),
        ("rate", 1, "it begins in the update"),
        ("numpy", 3, "the loop draws from NumPy's or Python's generators"),
    ],
    ids=lambda value: value.replace(" ", "-")[:24] if isinstance(value, str) else None,
)
def test_the_answer(words, code, text, tmp_path):
    result = check(tmp_path, "--steps", "2", SCRIPT, *words.split())
    assert result.code == code, result
    assert text in result.stdout, result
    assert result.stdout.splitlines()[-1].startswith("not covered: "), result
    assert len(result.stdout.splitlines()) == (4 if code else 2), result


def test_the_driver_is_checked(mpi, tmp_path, tmp_path_factory):
    data = str(tmp_path_factory.mktemp("data"))
    flags = ["--model", "mnist", "--data", "digits", "--split-batches", "--checkpoint", "cp"]
    result = check(tmp_path, "TrainingDriver", *flags, mpi=mpi, NNLO_DATA=data)
    assert (result.code, result.stdout.partition(":")[0]) == (0, "the same"), result


@pytest.mark.quick
def test_a_script_without_split_batches_is_wrong_use(tmp_path):
    result = check(tmp_path, SCRIPT, "whole")
    assert (result.code, result.stdout) == (2, ""), result
    assert result.stderr.count("give split_batches=True") == 1, result


def test_a_failure_on_one_rank_ends_all(mpi, tmp_path):
    result = check(tmp_path, SCRIPT, "fails", "processes", mpi=mpi)
    assert result.code == 3, result
    assert "on rank 1 of 3, but not in one process, the script fails: ValueError" in result.stdout, result


def test_a_script_that_hangs_is_ended(tmp_path):
    result = check(tmp_path, "--timeout", "1", SCRIPT, "sleeps")
    assert result.code == 3, result
    assert "takes no step for 1 s" in result.stdout, result


def test_an_interrupt_leaves_nothing(tmp_path, tmp_path_factory):
    sign = tmp_path_factory.mktemp("sign") / "hangs"
    env = {"TMPDIR": str(tmp_path), "HANGS": str(sign)}
    with Job(3, ["nnlo", "check", SCRIPT, "hangs", "processes"], cwd=tmp_path, env=env) as job:
        job.wait_until(sign.exists, 120)
        job.send_signal(signal.SIGINT)
        result = job.finish()
    assert result.code != 0, result
    assert list(tmp_path.iterdir()) == []


def test_the_answers_agree_with_plain_torch():
    outcomes = list(compare_answers([75]))
    assert [outcome for outcome in outcomes if not outcome.agrees] == []
    assert {outcome.is_right for outcome in outcomes} == {True, False}
