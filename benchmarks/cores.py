"""Where the time of all cores goes for each batch: in training processes, in other processes, or nowhere.

    python benchmarks/cores.py --workload mnist --only allreduce "downpour --synchronous"

The contenders are those of throughput.py, and take turns as there. On a quiet machine, the sum is the time per batch of
two loops side by side, multiplied by the number of cores and divided by 2.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from statistics import median

from throughput import LIMIT, MEETING, MODES, PEERS, commands
from turns import Contender, started
from workloads import BATCH, WORKLOADS

TICK = 1e3 / os.sysconf("SC_CLK_TCK")
IDLE, WAITING_FOR_DISKS = 3, 4


def spent(pid: int) -> float:
    """The milliseconds that all threads of a process have had a core."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e6


def idle() -> float:
    """The milliseconds that cores have been idle, summed over them."""
    fields = Path("/proc/stat").read_text().splitlines()[0].split()[1:]
    return TICK * (int(fields[IDLE]) + int(fields[WAITING_FOR_DISKS]))


def turn(contender: Contender, seconds: float, batch: int = BATCH) -> Mapping[str, float]:
    """Let it compute for this long; returns milliseconds for each batch."""
    samples, pids = contender.samples(), contender.pids()
    before, nowhere = {pid: spent(pid) for pid in pids}, idle()
    contender.turn(seconds)
    batches = (contender.samples() - samples) / batch
    used = sorted((spent(pid) - before[pid] for pid in pids), reverse=True)
    found = Counter({"two busiest": sum(used[:2]), "others": sum(used[2:]), "idle": idle() - nowhere})
    return {name: value / batches for name, value in found.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=2.0, help="of a turn")
    parser.add_argument("--workload", choices=WORKLOADS, default="mnist")
    parser.add_argument("--only", nargs="+", default=list(MODES), choices=[*PEERS, *MODES])
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        workload = WORKLOADS[arguments.workload]
        found = commands(workload, workload.write(Path(folder)), arguments.only)
        chosen = {name: run for name, run in found.items() if name in (LIMIT, MEETING, *arguments.only)}
        turns: defaultdict[str, list[Mapping[str, float]]] = defaultdict(list)
        with started(chosen) as contenders:
            for _ in range(arguments.rounds):
                for name, contender in contenders.items():
                    turns[name].append(turn(contender, arguments.seconds, workload.batch))
    for name, rounds in turns.items():
        figures = "  ".join(f"{part} {median(one[part] for one in rounds):.2f}" for part in rounds[0])
        print(f"{name:32} {figures}  ms of all cores per batch")


if __name__ == "__main__":
    main()
