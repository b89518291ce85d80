"""`nnlo check` over real mpirun: its answers and exit codes, and that it leaves no file and no process."""

import signal
from itertools import count
from pathlib import Path

import pytest

from tests.mpi.launch import Job, launch
from tests.support.habits.cases import draw_case
from tests.support.habits.conversions import compare_answers
from tests.support.habits.draws import NoiseOfEachSample

SCRIPT = Path(__file__).parent / "scripts" / "checked.py"
CAUSES = SCRIPT.with_name("checked_causes.py")
SPARSE = SCRIPT.with_name("checked_sparse.py")


def check(folder, *words, mpi="mpich", **variables):
    """The job's result. `folder` is its working folder and its folder for temporary files, and has to stay empty."""
    env = {"TMPDIR": str(folder)} | variables
    result = launch(3, ["nnlo", "check", *words], mpi=mpi, cwd=folder, env=env)
    assert [path for path in folder.iterdir() if not path.match("ompi.*")] == [], result  # Open MPI keeps that one
    return result


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("augmented processes files batchnorm dice gather", 0, "the same: the gradients of 2 steps"),
        ("fit augmented processes files batchnorm mixup collate_whole", 0, "the same:"),
        ("fit mixup processes", 0, "the same:"),
        ("mixup processes", 1, "it begins in the batch"),
        ("scaled", 1, "it begins in the loop before the model Net"),
        ("fit augmented unseeded processes", 1, "where the generator dataset.noise gives a sample other numbers"),
        ("fit augmented batchnorm unsynchronised", 1, "it begins in the layer 'norm' (BatchNorm1d)"),
        ("mask", 1, "it begins in the loss"),
        ("time_first", 1, "if your batches have time first"),
        ("rate", 1, "it begins in the update"),
        ("numpy", 3, "a generator of NumPy or Python that the script has made"),
    ],
    ids=lambda value: value.replace(" ", "-")[:24] if isinstance(value, str) else None,
)
def test_the_answer(words, code, text, tmp_path):
    result = check(tmp_path, "--steps", "2", SCRIPT, *words.split())
    assert result.code == code, result
    assert text in result.stdout, result
    assert result.stdout.splitlines()[-1].startswith("not covered: "), result
    assert len(result.stdout.splitlines()) == (4 if code == 1 else 3), result


def find_line(text):
    """How the check names the line of the script with causes that has this text."""
    (number,) = (number for number, line in enumerate(CAUSES.read_text().splitlines(), 1) if text in line)
    return f"{CAUSES.name}, line {number}"


@pytest.mark.sampled(2)
@pytest.mark.quick
@pytest.mark.parametrize(
    ("words", "place", "cure"),
    [
        ("fit features noise", f"in {find_line('torch.rand(WIDTH)')}, where each rank draws", "same_random"),
        ("skip", f"in {find_line('is_skipped =')}, where each rank draws", "same_random"),
        ("collate_scale fork", f"in {find_line('random.uniform')}, collate_fn draws", "collate_whole=True"),
        ("split scalar", "in a scalar among the outputs of Net", "where that scalar is computed"),
        ("fit views", "in another order", "views"),
        ("width", f"in {find_line('np.random.randint')}, where each rank draws", "same_random"),
    ],
    ids=["features", "skip", "collate", "scalar", "views", "width"],
)
def test_the_cause_is_named(words, place, cure, tmp_path):
    result = check(tmp_path, "--steps", "2", CAUSES, *words.split())
    assert result.code == 1, result
    _, found_place, found_cure, *_ = result.stdout.splitlines()
    assert place in found_place, result
    assert cure in found_cure, result


@pytest.mark.quick
@pytest.mark.parametrize(
    "words",
    ["fit features noise skip width same_random collate_noise fork torch_backend", "split noise skip never"],
    ids=["cured", "idle-draws"],
)
def test_draws_that_do_no_harm_are_the_same(words, tmp_path):
    result = check(tmp_path, CAUSES, *words.split(), GLOO_SOCKET_IFNAME="lo")
    assert result.code == 0, result
    assert f"taken out: each sample's noise in {find_line('randn_like(hidden)')}" in result.stdout, result


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("fixed noise features each collate_noise fork", 0, "the same"),
        ("fixed fit noise collate_scale", 0, "the same"),
        ("fixed collate_generator", 1, "it begins in collate_fn, where a generator"),
        ("micro scalar", 1, "for the layer and the cure, check without micro_batch"),
    ],
    ids=["fixed-loop", "fixed-fit", "own-generator", "micro"],
)
def test_only_fixed_micro_batches_keep_their_randomness(words, code, text, tmp_path):
    result = check(tmp_path, "--steps", "2", CAUSES, *words.split())
    assert result.code == code, result
    assert text in result.stdout, result
    assert "taken out" not in result.stdout, result
    assert ("BatchNorm and padding see" in result.stdout) == (code == 0), result


def test_float64_does_not_push_a_loss_over_the_limit_of_gathering(tmp_path):
    result = check(tmp_path, "--steps", "1", CAUSES, "limit")
    assert result.code == 0, result


@pytest.mark.sampled(1)
def test_the_driver_is_checked(mpi, tmp_path, tmp_path_factory):
    data = str(tmp_path_factory.mktemp("data"))
    flags = ["--model", "mnist", "--data", "digits", "--split-batches", "--checkpoint", "cp"]
    result = check(tmp_path, "TrainingDriver", *flags, mpi=mpi, NNLO_DATA=data)
    assert (result.code, result.stdout.partition(":")[0]) == (0, "the same"), result


DEFAULT_SCRIPT = """
import torch, nnlo
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(6, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout())
nnlo.fit(model, (torch.randn(48, 6), torch.randint(4, (48,))), batch=16, epochs=2, {options})
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ("", 0, "the same:"),
        ("mode='split'", 0, "the same:"),
        ("split_batches=True, master_trains=False", 0, "the same:"),
        ("sync_batchnorm=False", 1, "it begins in the layer '1' (BatchNorm1d)"),
        ("synchronous=True", 2, "give mode='split'"),
    ],
)
def test_a_script_with_a_master(options, code, text, tmp_path_factory):
    script = tmp_path_factory.mktemp("script") / "train.py"
    script.write_text(DEFAULT_SCRIPT.format(options=options))
    result = check(tmp_path_factory.mktemp("work"), script)
    assert result.code == code and text in result.stdout + result.stderr, result


@pytest.mark.quick
def test_a_script_without_split_batches_is_wrong_use(tmp_path):
    result = check(tmp_path, SCRIPT, "whole")
    assert (result.code, result.stdout) == (2, ""), result
    assert result.stderr.count("give mode='split'") == 1, result


@pytest.mark.sampled(1)
def test_a_failure_on_one_rank_ends_all(mpi, tmp_path):
    result = check(tmp_path, SCRIPT, "fails", "processes", mpi=mpi)
    assert result.code == 3, result
    assert "on rank 1 of 3, but not in one process, the script fails: ValueError" in result.stdout, result


@pytest.mark.sampled(1)
@pytest.mark.parametrize("words", ["loop SparseAdam", "fit SGD"])
def test_sparse_gradients_are_compared(words, tmp_path):
    result = check(tmp_path, "--steps", "2", SPARSE, *words.split())
    assert (result.code, result.stdout.partition(":")[0]) == (0, "the same"), result


@pytest.mark.sampled(1)
@pytest.mark.parametrize("words", ["loop SGD broken_step", "fit SGD broken_reading"])
def test_an_error_of_the_check_is_not_blamed_on_the_script(words, tmp_path):
    result = check(tmp_path, SPARSE, *words.split())
    assert result.code == 3, result
    assert "nnlo check has an error in its own code (ZeroDivisionError" in result.stdout, result
    assert "the script" not in result.stdout, result


def test_a_script_that_hangs_is_ended(tmp_path):
    result = check(tmp_path, "--timeout", "1", SCRIPT, "sleeps")
    assert result.code == 3, result
    assert "takes no step for 1 s" in result.stdout, result


@pytest.mark.sweep
def test_an_interrupt_leaves_nothing(tmp_path, tmp_path_factory):
    sign = tmp_path_factory.mktemp("sign") / "hangs"
    env = {"TMPDIR": str(tmp_path), "HANGS": str(sign)}
    with Job(3, ["nnlo", "check", SCRIPT, "hangs", "processes"], cwd=tmp_path, env=env) as job:
        job.wait_until(sign.exists, 120)
        job.send_signal(signal.SIGINT)
        result = job.finish()
    assert result.code != 0, result
    assert list(tmp_path.iterdir()) == []


def has_draws_and_loss(case):
    return case.cures == {"same_random", "gather"} and NoiseOfEachSample in case.habits and len(case.habits) <= 4


@pytest.mark.sweep
def test_the_answers_and_their_cures_agree_with_the_real_jobs():
    seed = next(seed for seed in count() if has_draws_and_loss(draw_case(seed, splits=True)))
    outcomes = list(compare_answers([seed]))
    assert [(str(outcome), outcome.answer) for outcome in outcomes if not outcome.agrees] == []
    assert {outcome.is_right for outcome in outcomes} == {True, False}
