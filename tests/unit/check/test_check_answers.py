"""The words of `nnlo check`, and the answer that it gives for the records of its runs."""

import math
import subprocess
import sys
from dataclasses import replace

import pytest
import torch

from nnlo.check.command import parse
from nnlo.check.record import ObservedStep, Place, Record, sketch, sum_rows
from nnlo.check.verdict import CANNOT_TELL, DIFFERS, SAME, judge
from nnlo.errors import OptionsError
from nnlo.main import main

X = torch.arange(24.0, dtype=torch.float64).view(6, 4).cos()
PARTS = (slice(0, 4), slice(4, 6))
MODEL_INPUT = Place("Net", is_input=True, is_model=True)
NORM = Place("'norm' (BatchNorm1d)", is_input=False, is_batch_norm=True)


@pytest.mark.parametrize(
    ("words", "steps", "script"),
    [
        ([__file__, "--steps", "9", "-h"], 3, [__file__, "--steps", "9", "-h"]),
        (["--steps", "5", __file__], 5, [__file__]),
        (["--steps=5", "--", "python3", __file__, "a"], 5, [__file__, "a"]),
        (["-m", "project.train", "-m"], 3, ["-m", "project.train", "-m"]),
    ],
)
def test_options_end_at_the_script(words, steps, script):
    options, found = parse(words)
    assert (options.steps, found) == (steps, script)


def test_a_command_is_found():
    assert parse(["TrainingDriver"])[1][0].endswith("/bin/TrainingDriver")


@pytest.mark.parametrize(
    ("words", "message"),
    [([], "give the script"), (["lost.py"], "lost.py: no such file"), (["--steps", "0", __file__], "--steps")],
)
def test_wrong_words_are_refused(words, message):
    with pytest.raises(OptionsError, match=message):
        parse(words)


def test_one_process_is_wrong_use(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["check", __file__])
    assert "mpirun -np 3 nnlo check" in capsys.readouterr().err


@pytest.mark.slow
def test_a_training_imports_nothing_of_the_check():
    program = (
        "import sys, nnlo.api, nnlo.search_api, nnlo.main, nnlo.drivers.TrainingDriver\n"
        "sys.exit('nnlo.check' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=120).returncode == 0


def test_a_sketch_keeps_a_relative_distance_roughly():
    first, change = torch.randn(2, 10_000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    before, after = (torch.from_numpy(sketch([vector])) for vector in (first, first + 1e-7 * change))
    assert 0.5e-7 < (after - before).norm() / before.norm() < 2e-7


def record(gradient=1.0, weights=1.0, batch=X, arrays=(), has_drawn=False, **fields):
    calls = [(place, sum_rows(array)) for place, array in dict(arrays).items()]
    step = ObservedStep(sketch([X * weights]), sketch([X * gradient]), calls, has_drawn)
    return Record([step], [sum_rows(batch)], **fields)


def answer(alone, rank, again=None):
    return judge(alone, [rank(rows) for rows in PARTS], lambda: again or alone)


def test_rounding_is_the_same():
    code, text = answer(record(), lambda rows: record(1 + 1e-12, batch=X[rows]))
    assert (code, [line.partition(":")[0] for line in text.splitlines()]) == (SAME, ["the same", "not covered"])


def test_padding_that_leaves_the_gradient_alone_is_the_same():
    assert answer(record(), lambda rows: record(batch=X[rows, :3])).code == SAME


@pytest.mark.parametrize(
    ("rank", "place"),
    [
        (lambda rows: record(2, batch=X[rows].flip(0) + X[rows]), "in the batch,"),
        (lambda rows: record(2, batch=X[rows, :3], arrays={MODEL_INPUT: X[rows, :3]}), "padded"),
        (lambda rows: record(2, batch=X[rows], arrays={MODEL_INPUT: 2 * X[rows]}), "before the model Net"),
        (lambda rows: record(2, batch=X[rows], arrays={MODEL_INPUT: X[rows], NORM: 2 * X[rows]}), "sync_batchnorm"),
        (lambda rows: record(2, batch=X[rows], arrays={MODEL_INPUT: X[rows], NORM: X}), "in the loss"),
        (lambda rows: record(math.nan, batch=X[rows]), "in the loss"),
        (lambda rows: record(1 + rows.start, batch=X[rows]), "in the loss"),
        (lambda rows: record(weights=2, batch=X[rows]), "in the weights"),
        (lambda rows: replace(record(), steps=record().steps * 2), "other numbers of steps"),
    ],
)
def test_a_difference_is_placed(rank, place):
    code, text = answer(record(arrays={MODEL_INPUT: X, NORM: X}), rank)
    assert code == DIFFERS
    assert place in text


def test_a_model_that_is_called_again_is_not_blamed_for_an_earlier_layer():
    def with_second_call(first, factor, rows):
        first.steps[0].arrays.append((MODEL_INPUT, sum_rows(factor * X[rows])))
        return first

    def rank(rows):
        return with_second_call(record(2, batch=X[rows], arrays={MODEL_INPUT: X[rows], NORM: 2 * X[rows]}), 2, rows)

    alone = with_second_call(record(arrays={MODEL_INPUT: X, NORM: X}), 1, slice(None))
    assert "sync_batchnorm" in answer(alone, rank).text


def test_arrays_with_time_first_are_joined_along_their_samples():
    alone = record(arrays={NORM: X.T})
    assert "in the loss" in answer(alone, lambda rows: record(2, batch=X[rows], arrays={NORM: X[rows].T})).text


@pytest.mark.parametrize(
    ("alone", "rank", "again", "reason"),
    [
        (record(0), record(0), None, "zero"),
        (record(math.inf), record(math.inf), None, "not finite"),
        (record(), record(1 + 1e-7), None, "float32"),
        (record(), record(2, has_drawn=True), None, "NumPy's or Python's"),
        (record(notes={"step 0": {"line 3\t12"}}), record(2, notes={"step 0": {"line 3\t5"}}), None, "but line 3\n"),
        (record(), record(2), record(3), "two runs in one process differ too"),
        (record(), record(2), Record(failure="fails"), "again, the script fails"),
    ],
)
def test_it_says_why_it_cannot_tell(alone, rank, again, reason):
    code, text = answer(alone, lambda _: rank, again)
    assert code == CANNOT_TELL
    assert reason in text
