"""Compares the answers of `nnlo check` with plain torch: python -m tests.support.habits.conversions 0 100

Each seed draws a loop with split batches. If its habits need cures, it runs with each of these left out, and with all.
A conversion is right if the real job, under its real generators, gets the weights of plain torch, which replays the
samples' noise and the first worker's draws for the batch. A wrong one then gets the cure that the check has named.
"""

import json
import re
import sys
import tempfile
from dataclasses import replace
from itertools import chain, combinations
from pathlib import Path
from typing import NamedTuple

import torch

from nnlo.comm import world_comm
from nnlo.errors import OptionsError
from nnlo.runtime.launcher import launched_size
from tests.mpi.launch import launch
from tests.support.habits import models
from tests.support.habits.cases import draw_case
from tests.support.habits.checks import run_plainly
from tests.support.habits.script import Drawn
from tests.support.loops import running
from tests.support.rank_files import shared_folder

ROOT = Path(__file__).parents[3]
RANKS = 3
#: As under the check: with other parts, a wrong collate_fn may pad them alike by chance.
SHARES = [6, 5, 4]
MODULE = ["-m", "tests.support.habits.conversions"]
#: Plain torch has other noise or rounding with these habits, which make no conversion wrong.
_NOISY = (models.Dropout, models.Autocast)
#: The words by which the check names each cure.
_WORDS = {
    "gather": "nnlo.gather((model(x), y))",
    "scalar": "where that scalar is computed",
    "reduction": "reduction='sum'",
    "same_random": "same_random",
    "collate_whole": "collate_whole=True",
    "sync_batchnorm": "sync_batchnorm=True",
}


def _draw_conversion(seed, left_out):
    """Without micro-batches, with which the check names no cure."""
    case = draw_case(seed, splits=True)
    habits = tuple(habit for habit in case.habits if not habit.micro_batch)
    return replace(case, habits=habits, left_out=frozenset(left_out))


def _train(case, folder, bears_refusal=False, **options):
    """Run the script on all ranks; returns it, and its result: None if its loss is rightly refused."""
    options |= case.options | dict.fromkeys(case.left_out & {"sync_batchnorm"}, False)
    with running(**options) as run:
        script = case.script(run, case, folder)
        result = None
        try:
            result = script.main()
        except OptionsError as error:
            if not (bears_refusal and "gather" in case.left_out and "not linear" in str(error)):
                raise
    return script, result


def _has_weights_of_torch(comm, case):
    case = replace(case, habits=tuple(habit for habit in case.habits if not issubclass(habit, _NOISY)))
    with shared_folder(comm) as folder:
        script, result = _train(case, folder, bears_refusal=True, batch_shares=SHARES)
    if result is None:
        return False
    rows = [[row for part in parts for row in part] for parts in zip(*comm.allgather(script.rows), strict=True)]
    drawn = Drawn.join(comm.allgather(script.drawn))
    plain = run_plainly(case, rows if script.has_random_order else None, drawn).result["model"]
    names = [name for name, _ in script.model.named_parameters()]  # the check does not cover buffers
    return all(torch.allclose(result["model"][name], plain[name], 0, script.tolerance) for name in names)


class Outcome(NamedTuple):
    """A conversion, whether its real job is right, and the check's answer."""

    case: object
    is_right: bool
    code: int
    answer: str

    @property
    def is_refused(self):
        """Whether the check passes on the job's own refusal of a nonlinear loss."""
        return "the script is refused" in self.answer and "nnlo.gather((output, labels))" in self.answer

    @property
    def named_cures(self):
        if self.is_refused:
            return {"gather"}
        line = "".join(re.findall("^cure: .*", self.answer, re.MULTILINE))
        return {cure for cure, words in _WORDS.items() if words in line}

    @property
    def agrees(self):
        """Whether the answer is true, and names a cure that the script lacks and none that it has."""
        if self.is_right:
            return self.code == 0
        named = self.named_cures & self.case.cures
        return self.code == (2 if self.is_refused else 1) and bool(named) and named <= self.case.left_out

    def __str__(self):
        left_out = ", ".join(sorted(self.case.left_out)) or "nothing"
        return f"{self.case}, with {left_out} left out: {'right' if self.is_right else 'wrong'}"


def _list_subsets(cures):
    return [subset for count in range(len(cures) + 1) for subset in combinations(sorted(cures), count)]


def _ask_check(case):
    with tempfile.TemporaryDirectory() as folder:
        script = [*MODULE, "train", json.dumps([case.seed, sorted(case.left_out)]), folder]
        result = launch(RANKS, ["nnlo", "check", "--steps", "100", *script], cwd=ROOT)  # as far as torch trains
    return result.code, result.stdout or result.stderr


def compare_answers(seeds):
    """The `Outcome` of each conversion of these seeds, and of each that the check's cures lead to."""
    cases = [_draw_conversion(seed, ()) for seed in seeds]
    conversions = [(case.seed, subset) for case in cases for subset in _list_subsets(case.cures)]
    program = [sys.executable, *MODULE, "truth", json.dumps(conversions)]
    truth = launch(RANKS, program, cwd=ROOT, timeout=30 + len(conversions))
    assert truth.code == 0, truth
    are_right = dict(zip((_draw_conversion(*one) for one in conversions), json.loads(truth.stdout), strict=True))
    for case in cases:
        waiting = [case.cures, *(frozenset([cure]) for cure in sorted(case.cures)), frozenset()]
        seen = set()
        for left_out in waiting:
            if left_out not in seen:
                seen.add(left_out)
                conversion = replace(case, left_out=left_out)
                outcome = Outcome(conversion, are_right[conversion], *_ask_check(conversion))
                waiting.append(left_out - outcome.named_cures)
                yield outcome


def main(task, *words):
    if task == "train":
        conversion, folder = words
        if launched_size() == 1:  # so that no run finds the script's own files of another
            folder = tempfile.mkdtemp(dir=folder)
        _train(_draw_conversion(*json.loads(conversion)), Path(folder))
    elif task == "truth":
        comm = world_comm()
        truths = [_has_weights_of_torch(comm, _draw_conversion(*conversion)) for conversion in json.loads(words[0])]
        if comm.rank == 0:
            print(json.dumps(truths))
    else:
        agreements = []
        seeds = range(int(task), int(words[0]))
        for outcome in chain.from_iterable(compare_answers(seeds[start:][:4]) for start in range(0, len(seeds), 4)):
            print(outcome, flush=True)
            if not outcome.agrees:
                print(f"  FAILED: {outcome.answer}", flush=True)
            agreements.append(outcome.agrees)
        print(f"{sum(agreements)} of {len(agreements)} answers agree")
        sys.exit(not all(agreements))


if __name__ == "__main__":
    main(*sys.argv[1:])
