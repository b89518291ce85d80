"""The rows of the README's table of speeds: the command that measures each, and where it prints the figure."""

from __future__ import annotations

from typing import NamedTuple

from helpers.job_models import JOBS


class Headline(NamedTuple):
    """A cell in a table that a script prints.

    Attributes:
        command: The script, relative to `benchmarks/`, and its flags for a single round.
        row: A cell by which the row is known; empty if the table has one row.
        column: The heading of the column.
        is_cost: Whether less is better, as for a time or a peak of memory.
    """

    command: str
    row: str
    column: str
    is_cost: bool = False

    def read(self, output: str) -> float:
        """Return the figure in the script's `output`."""
        lines = (line.strip("|") for line in output.splitlines() if line.startswith("|"))
        headings, _, *rows = ([cell.strip() for cell in line.split("|")] for line in lines)
        [cells] = [cells for cells in rows if not self.row or self.row in cells]
        return float(cells[headings.index(self.column)].replace(",", ""))


def _time_job(job: str) -> Headline:
    return Headline(f"whole_job.py --jobs {job} --programs fit", "fit", "seconds", is_cost=True)


def _time_step(flags: str, program: str) -> Headline:
    command = f"multi_host.py --mpis mpich {flags} --programs '{program}'"
    return Headline(command, program, "seconds for a step", is_cost=True)


_LARGE = "large.py --programs object --only-new"
_SENTENCES = "sizes.py --rounds 1 --rows sentences"
_DEEP = "--tables servers --jobs deep --steps 4"

#: The row of `mnist` is the mode "default" in the part `throughput` of `regression.py`.
HEADLINES = {
    **{job: _time_job(job) for job in JOBS},
    "16-ranks": _time_job("sleeping"),
    "large": Headline(_LARGE, "object", "seconds", is_cost=True),
    "large-peak": Headline(_LARGE, "object", "peak", is_cost=True),
    "deep": _time_step(_DEEP, "default"),
    "equal-lengths": Headline("sizes.py --rounds 1 --rows equal", "", "fit"),
    "sentences": Headline(_SENTENCES, "", "fit"),
    "grouped-sentences": Headline(_SENTENCES, "", "fit, grouped by length"),
    "slow-host": Headline("batch_shares.py --rounds 1 --rows slow", "fit, auto", "samples/s"),
    "8-bits": _time_step("--tables eight --burst 256kb", "fit, 8 bits"),
    "fp16": Headline("split.py --rounds 1 --rows 8-fp16 --mpis mpich --programs fit --steps 7", "", "fit"),
    "one-server": Headline("studies/parameter_servers.py --only '1 server' --slowness 1", "1 server", "updates/s"),
    "servers": _time_step(_DEEP, "servers"),
    "search": Headline("whole_search.py --programs default", "default", "seconds", is_cost=True),
    "gzip": Headline("feeding.py --rows gzip", "gzip", "fit, images/s"),
}
