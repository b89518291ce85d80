"""Compares the answers of `nnlo check` with plain torch: python -m tests.support.habits.conversions 0 100

Each seed draws a loop with split batches. If its habits need cures, it also runs with each of these left out.
"""

import json
import sys
import tempfile
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import torch

from nnlo.comm import world_comm
from nnlo.runtime.launcher import launched_size
from nnlo.tensors.structure import list_arrays
from tests.mpi.launch import launch
from tests.support.habits import models, steps, whole
from tests.support.habits.cases import draw_case
from tests.support.habits.checks import run_plainly
from tests.support.loops import running
from tests.support.rank_files import shared_folder

ROOT = Path(__file__).parents[3]
RANKS = 3
NOTHING = "nothing"
#: Plain torch has other noise or rounding with these habits, which make no conversion wrong.
_NOISY = (models.Dropout, models.Autocast)


class _WithoutCure:
    """A run whose script has forgotten to gather for its loss, or to say that the loss is a sum."""

    def __init__(self, run, cure):
        self._run = run
        self._cure = cure

    def __getattr__(self, name):
        return getattr(self._run, name)

    def gather(self, value):
        is_for_loss = any(tensor.requires_grad for tensor in list_arrays(value))
        return value if self._cure == "gather" and is_for_loss else self._run.gather(value)

    def backward(self, loss, **keywords):
        self._run.backward(loss, **{name: value for name, value in keywords.items() if name != self._cure})


def list_cures(case):
    cures = {name for habit in case.habits for name in habit.switches}
    if issubclass(case.script, whole._GatheredLoss | steps.GatheredLoss):
        cures.add("gather")
    if case.script.reduction == "sum":
        cures.add("reduction")
    return sorted(cures)


def _train(case, left_out, folder):
    """Run the script on all ranks; returns it, and its result."""
    options = {name: value for name, value in case.options.items() if name != left_out}
    with running(**options) as run:
        script = case.script(_WithoutCure(run, left_out), case, folder)
        result = script.main()
    return script, result


def _has_weights_of_torch(comm, seed, left_out):
    case = draw_case(int(seed), splits=True)
    case = replace(case, habits=tuple(habit for habit in case.habits if not issubclass(habit, _NOISY)))
    with shared_folder(comm) as folder:
        script, result = _train(case, left_out, folder)
    rows = [[row for part in parts for row in part] for parts in zip(*comm.allgather(script.rows), strict=True)]
    plain = run_plainly(case, rows if script.has_random_order else None).result["model"]
    return all(torch.allclose(result["model"][name], plain[name], 0, script.tolerance) for name in plain)


class Outcome(NamedTuple):
    name: str
    is_right: bool
    code: int
    answer: str

    @property
    def agrees(self):
        return self.code == (0 if self.is_right else 1)


def compare_answers(seeds):
    """For each conversion of these seeds, whether its weights are those of plain torch, and what the check says."""
    cases = [draw_case(seed, splits=True) for seed in seeds]
    conversions = [(case, cure) for case in cases for cure in (NOTHING, *list_cures(case))]
    module = ["-m", "tests.support.habits.conversions"]
    listed = json.dumps([(case.seed, cure) for case, cure in conversions])
    truth = launch(RANKS, [sys.executable, *module, "truth", listed], cwd=ROOT, timeout=30 + len(conversions))
    assert truth.code == 0, truth
    for (case, cure), is_right in zip(conversions, json.loads(truth.stdout), strict=True):
        with tempfile.TemporaryDirectory() as folder:
            script = [*module, "train", str(case.seed), cure, folder]
            result = launch(RANKS, ["nnlo", "check", "--steps", "100", *script], cwd=ROOT)  # as far as torch trains
        yield Outcome(f"{case}, with {cure} left out", is_right, result.code, result.stdout or result.stderr)


def main(task, *words):
    if task == "train":
        seed, left_out, folder = words
        if launched_size() == 1:  # so that no run finds the script's own files of another
            folder = tempfile.mkdtemp(dir=folder)
        _train(draw_case(int(seed), splits=True), left_out, Path(folder))
    elif task == "truth":
        comm = world_comm()
        truths = [_has_weights_of_torch(comm, *conversion) for conversion in json.loads(words[0])]
        if comm.rank == 0:
            print(json.dumps(truths))
    else:
        agreements = []
        seeds = range(int(task), int(words[0]))
        for outcome in chain.from_iterable(compare_answers(seeds[start:][:4]) for start in range(0, len(seeds), 4)):
            print(f"{outcome.name}: {'right' if outcome.is_right else 'wrong'}", flush=True)
            if not outcome.agrees:
                print(f"  FAILED: {outcome.answer}", flush=True)
            agreements.append(outcome.agrees)
        print(f"{sum(agreements)} of {len(agreements)} answers agree")
        sys.exit(not all(agreements))


if __name__ == "__main__":
    main(*sys.argv[1:])
