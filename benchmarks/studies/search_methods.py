"""How soon searchers find the minima of test functions, how long blocks idle meanwhile, and what pruning gains.

    python benchmarks/studies/search_methods.py --out optimize.json
    python benchmarks/studies/search_methods.py --branin 0 --hartmann6 0 --real
    python benchmarks/studies/search_methods.py --branin 0 --hartmann6 0 --digits 40 --seeds 10
    python benchmarks/studies/search_methods.py --branin 0 --hartmann6 0 --results 1000 10000 --large 1000 --fronts 100

nnlo's searchers run on 2, 4 and 8 blocks on the virtual clock, scikit-optimize and Optuna (if installed) alone. A
minimum counts as reached when a search has come within 1 % of the distance from it to the median of the function at
random points. --real adds whole searches on the digits data, with and without a pruner. --results, --large and
--fronts add the time of a choice, searches on many blocks, and searches with several objectives. --digits
compares the searchers on a real task.
"""

from __future__ import annotations

import argparse
import json
import math
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path
from statistics import mean, median
from typing import Any

from helpers import digits_search, large_searches, pruning, search_fronts
from helpers.launch import ONE_THREAD
from helpers.quick import parse_with_quick
from helpers.search_functions import FUNCTIONS
from helpers.searches import ALONE, OURS, figures, find_skopt_failure, on_blocks

BUDGETS = {"branin": 60, "hartmann6": 120}
BLOCKS = (2, 4, 8)
Save = Callable[[list[dict[str, Any]]], None]
HEAD = "| | blocks | evaluations | seconds | reached | gap left | idle | s of a core for the last point (longest) |"


@dataclass(frozen=True)
class Run:
    """One search: by nnlo's `searcher` on this many blocks, or by another program alone, with `blocks` 0."""

    function: str
    searcher: str
    blocks: int
    seed: int
    budget: int

    def __str__(self) -> str:
        return f"{self.searcher}, {self.blocks} blocks" if self.blocks else f"{self.searcher} alone"

    def measure(self) -> dict[str, Any]:
        function = FUNCTIONS[self.function]
        if self.blocks:
            found = on_blocks(self.searcher, self.blocks, function, self.seed, self.budget)
        else:
            found = ALONE[self.searcher](function, self.seed, self.budget)
        return {**vars(self), **figures(function, found)}


def runs(budgets: dict[str, int], blocks: Sequence[int], seeds: int) -> list[Run]:
    """All searches, seed by seed; each contender runs once per seed."""
    contenders = [*((name, count) for name in OURS for count in blocks), *((name, 0) for name in ALONE)]
    wanted = [(function, budget) for function, budget in budgets.items() if budget]
    return [
        Run(function, *contender, seed, budget)
        for function, budget in wanted
        for seed in range(seeds)
        for contender in contenders
    ]


def measure_all(wanted: Sequence[Run], jobs: int, save: Save) -> list[dict[str, Any]]:
    """Run `jobs` searches at a time, each in a process with one thread, and save all results so far after each."""
    os.environ.update(ONE_THREAD)
    found: list[dict[str, Any]] = []
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        for run, row in zip(wanted, pool.map(Run.measure, wanted), strict=True):
            reached = "not reached" if row["evaluations"] is None else f"reached after {row['evaluations']}"
            print(f"{run.function:10} seed {run.seed}  {run!s:20} {reached} of {run.budget}", flush=True)
            found.append(row)
            save(found)
    return found


def table(rows: Sequence[dict[str, Any]]) -> str:
    """A Markdown table with a row for each searcher and number of blocks."""
    lines = [HEAD, "| --- |" + " --- |" * HEAD.count(" | ")]
    for name, blocks in dict.fromkeys((row["searcher"], row["blocks"]) for row in rows):
        own = [row for row in rows if (row["searcher"], row["blocks"]) == (name, blocks)]
        lines.append(f"| {name} | {blocks or 'alone'} | {' | '.join(cells(own))} |")
    return "\n".join(lines)


def cells(own: Sequence[dict[str, Any]]) -> list[str]:
    """The results of one searcher over all seeds: medians, but the mean of the idle time."""
    counts, seconds = (median_or_none([row[key] for row in own]) for key in ("evaluations", "seconds"))
    return [
        f"more than {own[0]['budget']}" if counts == math.inf else f"{counts:.0f}",
        "" if seconds == math.inf else f"{seconds:.1f}",
        f"{sum(row['evaluations'] is not None for row in own)} of {len(own)}",
        f"{median(min(row['gaps']) for row in own):.1%}",
        f"{mean(row['idle'] for row in own):.2%}" if own[0]["blocks"] else "",
        f"{median(row['asks'][-1] for row in own):.2f} ({max(max(row['asks']) for row in own):.2f})",
    ]


def median_or_none(values: Sequence[float | None]) -> float:
    """The median, where None is greater than any number."""
    return median(math.inf if value is None else value for value in values)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, budget in BUDGETS.items():
        help_text = f"evaluations of {FUNCTIONS[name].name} in a search; 0: none"
        parser.add_argument(f"--{name}", type=int, default=budget, metavar="N", help=help_text)
    parser.add_argument("--blocks", type=int, nargs="+", default=BLOCKS, metavar="N")
    parser.add_argument("--methods", nargs="+", choices=sorted({*OURS, *ALONE}), help="only these seek the minima")
    parser.add_argument("--results", type=int, nargs="+", default=[], metavar="N", help="time choices after N results")
    parser.add_argument("--choices", type=int, default=100, help="of --results")
    parser.add_argument("--large", type=int, metavar="N", help="also search with N trials of a minute on many blocks")
    parser.add_argument("--large-blocks", type=int, default=64, metavar="N", help="of --large")
    parser.add_argument("--fronts", type=int, metavar="N", help="also search ZDT1 and DTLZ2 with N trials")
    parser.add_argument("--digits", type=int, metavar="N", help="also tune an MLP on the digits with N trials")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="searches at a time")
    parser.add_argument("--real", action="store_true", help="also search the digits, with and without a pruner")
    parser.add_argument("--rounds", type=int, default=3, help="of --real")
    parser.add_argument("--trials", type=int, default=8, help="of --real without a pruner")
    parser.add_argument("--epochs", type=int, default=9, help="of --real")
    parser.add_argument("--out", type=Path, help="JSON file for all results")
    return parse_with_quick(parser, branin=10, hartmann6=0, blocks=[2], seeds=1, jobs=1, rounds=1, trials=1, epochs=3)


def main() -> None:
    arguments = parse_arguments()
    budgets = {name: getattr(arguments, name) for name in BUDGETS}
    save = partial(write, arguments.out, {"real": []})
    wanted = runs(budgets, arguments.blocks, arguments.seeds)
    wanted = [run for run in wanted if not arguments.methods or run.searcher in arguments.methods]
    if any(run.searcher == "skopt" for run in wanted) and (failure := find_skopt_failure()):
        print(f"{failure}: left out")
        wanted = [run for run in wanted if run.searcher != "skopt"]
    rows = measure_all(wanted, arguments.jobs, partial(save, "virtual"))
    save("virtual", rows)
    for name in dict.fromkeys(row["function"] for row in rows):
        own = [row for row in rows if row["function"] == name]
        print(f"\n{FUNCTIONS[name].name}, seeds 0 to {arguments.seeds - 1}\n\n{table(own)}")
    if rows and not find_spec("optuna"):
        print("\nOptuna is not installed: left out")
    seeds = range(arguments.seeds)
    if arguments.real:
        rows = pruning.measure(arguments.rounds, arguments.trials, arguments.epochs)
        save("real", rows)
        print(f"\n{pruning.table(rows)}")
    if arguments.results:
        rows = [large_searches.time_choices(results, arguments.choices) for results in arguments.results]
        save("choices", rows)
        print(f"\n{large_searches.choices_table(rows)}")
    if arguments.large:
        measure = partial(large_searches.measure_blocks, arguments.large_blocks, arguments.large)
        rows = [row for seed in seeds for row in measure(seed)]
        save("large", rows)
        print(f"\n{large_searches.blocks_table(rows)}")
    if arguments.fronts:
        rows = [row for seed in seeds for row in search_fronts.measure(arguments.fronts, seed)]
        save("fronts", rows)
        print(f"\n{search_fronts.table(rows)}")
    if arguments.digits:
        rows = [digits_search.measure(name, arguments.digits, seed) for seed in seeds for name in OURS]
        save("digits", rows)
        print(f"\n{digits_search.table(rows)}")


def write(path: Path | None, parts: dict[str, Any], name: str, rows: list[dict[str, Any]]) -> None:
    """Enter the rows of one part in `parts`, and write all of them."""
    parts[name] = rows
    if path is not None:
        path.write_text(json.dumps(parts, indent=1))


if __name__ == "__main__":
    main()
