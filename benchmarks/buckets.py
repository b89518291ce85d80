"""Samples/s of --mode allreduce with two workers, by the size of the buckets that are reduced in the backward pass.

    python benchmarks/buckets.py --rounds 5

Networks with 22 thousand and 10 million parameters, over shared memory and over MPI. Size 0 reduces the whole gradient
after the backward pass.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from throughput import SGD, training
from turns import compared
from workloads import WORKLOADS

#: Sizes in MiB.
CASES = {"mnist": ("0", "0.03", "1"), "mlp": ("0", "1", "4", "16")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=2.0, help="that each contender computes in a round")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        for name, sizes in CASES.items():
            workload, listed = WORKLOADS[name], WORKLOADS[name].write(Path(folder))
            commands = {
                f"{name}, {way}, {size} MiB": (
                    training(workload, listed, f"--mode allreduce {SGD} --bucket-mib {size} --transport {way}", 2), 3
                )
                for way in ("shm", "mpi")
                for size in sizes
            }  # fmt: skip
            compared(commands, [f"{name}, shm, 0 MiB"], arguments.rounds, arguments.seconds)


if __name__ == "__main__":
    main()
