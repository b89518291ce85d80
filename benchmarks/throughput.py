"""Samples/s of a master and two workers, compared with plain torch loops, DDP over gloo and a torch RPC server.

    python benchmarks/throughput.py --rounds 20 --out .

All train the same networks (`helpers/workloads.py`) with the same optimizer and one thread per process. They take
turns: while one computes, all processes of the others are stopped (`helpers/turns.py`). The others have their data in
memory; nnlo reads HDF5 files during training, and measures the loss and accuracy of every batch. The limit for
asynchronous modes is two independent loops, that for the others two loops that meet after every step.
In `default`, the two workers share each batch. In all other programs, each worker has a batch of its own.

With `--device cuda`, each process has a GPU, of which there must be two, and DDP uses NCCL. A batch counts once its GPU
has finished it. Turns are long, since a GPU goes on with its queue while its process is stopped.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path

from helpers.driver_command import DOWNPOUR, SGD, training
from helpers.launch import CONTENDERS, PYTHON
from helpers.quick import parse_with_quick
from helpers.turns import SPEED, Command, Speeds, compared, long_turns, short_turns
from helpers.workloads import WORKLOADS, Workload

from nnlo.comm.torch_group import default_backend
from nnlo.runtime.accelerator import accelerator_type, count_devices

LIMIT, MEETING, DDP = "two loops", "two loops that meet", "DDP, gloo, 2 processes"
BASES = (LIMIT, MEETING, DDP)
FIT = "fit on a TensorDataset, allreduce"
RPC = "RPC parameter server, 2 workers"
CPU_ONLY = (RPC, FIT)

#: The script in `contenders` with its flags, and the number of processes that count samples.
PEERS = {
    LIMIT: ("loops.py --count 2", 2),
    MEETING: ("loops.py --count 2 --barrier", 2),
    "one loop": ("loops.py", 1),
    "one loop, 2 threads": ("loops.py --threads 2", 1),
    DDP: ("ddp.py", 2),
    RPC: ("rpc.py", 3),
}
#: The flags of `TrainingDriver`, and the number of workers. A workload with another optimizer replaces SGD by that.
MODES = {
    "default": (SGD, 2),
    "downpour": (DOWNPOUR, 2),
    "downpour --transport mpi": (f"{DOWNPOUR} --transport mpi", 2),
    "downpour --transport shm": (f"{DOWNPOUR} --transport shm", 2),
    "downpour --pipeline": (f"{DOWNPOUR} --pipeline", 2),
    "downpour --hogwild": (f"{DOWNPOUR} --hogwild", 2),
    "downpour --hogwild --sync-every 8": (f"{DOWNPOUR} --hogwild --sync-every 8", 2),
    "easgd": ("--mode easgd --elastic-lr 0.01", 2),
    "gem": ("--mode gem --gem-lr 0.01", 2),
    "downpour --synchronous": (f"{DOWNPOUR} --synchronous", 2),
    "vote": ("--mode vote --lr 0.01", 2),
    "allreduce": (f"--mode allreduce {SGD}", 2),
    "local --sync-every 8": ("--mode local --sync-every 8 --worker-optimizer sgd --worker-optimizer-params lr=0.01", 2),
    "downpour, 4 workers": (DOWNPOUR, 4),
    "downpour, 8 workers": (DOWNPOUR, 8),
}


def commands(workload: Workload, listed: Path, wanted: Sequence[str], device: str = "cpu") -> dict[str, Command]:
    """The commands of the contenders in `wanted`, or of all, and of those that they are compared with."""
    found: dict[str, Command] = {}
    for name, (line, processes) in PEERS.items():
        script, *flags = line.split()
        flags += ["--device", device] * (name not in CPU_ONLY)
        found[name] = [PYTHON, str(CONTENDERS / script), workload.model, str(listed), *flags], processes
    for name, (line, workers) in MODES.items():
        found[name] = training(workload, listed, f"{line} --device {device}", workers), 1 + workers
    fitting = [PYTHON, str(CONTENDERS / "fitting.py"), workload.model, str(listed)]
    found[FIT] = ["mpirun", "-np", "3", *fitting], 3
    left_out = () if device == "cpu" else CPU_ONLY + tuple(name for name in MODES if "--hogwild" in name)
    names = [name for name in found if name not in left_out and (not wanted or name in (*wanted, *BASES))]
    return {name_on(device, name): found[name] for name in names}


def name_on(device: str, name: str) -> str:
    """The name of a contender, with the backend that DDP has for this type of device."""
    return name.replace("gloo", str(default_backend(device)))


def table(speeds: Speeds, bases: Sequence[str] = BASES) -> str:
    lines = [f"| | samples/s | {' | '.join(f'of {base}' for base in bases)} |", "| --- " * (2 + len(bases)) + "|"]
    for name, figures in speeds.items():
        cells = [f"{value:.3f} ±{error:.3f}" for value, error in map(figures.get, bases)]
        lines.append(f"| {name} | {figures[SPEED][0]:,.0f} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=2.0, help="that each contender computes in a round")
    parser.add_argument("--long-turns", action="store_true", help="one in a round, instead of many of 0.1 s")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument(
        "--only", nargs="+", default=[], choices=[*PEERS, *MODES, FIT], help="beside what is compared with"
    )
    parser.add_argument("--device", default="cpu", help="a type of device, such as cuda")
    parser.add_argument("--out", type=Path, help="folder for throughput.json")
    arguments = parse_with_quick(parser, rounds=1, seconds=0.2, workloads=["tiny"], only=["downpour", FIT])
    device = arguments.device
    if device != "cpu" and (accelerator_type() != device or count_devices() < 2 or not default_backend(device)):
        parser.error(f"--device {device}: DDP needs two such devices, and a backend of torch.distributed for them")
    bases = [name_on(device, name) for name in BASES]
    everything, kind = {}, long_turns if arguments.long_turns or device != "cpu" else short_turns
    with tempfile.TemporaryDirectory() as folder:
        for name in arguments.workloads:
            listed = WORKLOADS[name].write(Path(folder))
            wanted = commands(WORKLOADS[name], listed, arguments.only, device)
            everything[name] = compared(wanted, bases, arguments.rounds, arguments.seconds, kind)
            print(f"\n{name}\n\n{table(everything[name], bases)}\n", flush=True)
            if arguments.out is not None:
                (arguments.out / "throughput.json").write_text(json.dumps(everything, indent=1))


if __name__ == "__main__":
    main()
