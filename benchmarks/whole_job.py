"""The time of whole jobs, with their validations and checkpoints, against torch's DDP over gloo.

python benchmarks/whole_job.py --rounds 3                        # all jobs
python benchmarks/whole_job.py --jobs cnn --programs DDP fit     # only these rows
python benchmarks/whole_job.py --jobs sleeping --ranks 16

The jobs of `helpers/job_models.py` train with AdamW for three epochs, each with a validation and a checkpoint. They are
timed from the start of the first process to the end of the last. DDP has two ranks. `fit` and `TrainingDriver` have
their defaults on `mpirun -np 3`, so a master and two workers; a custom loop splits its batches on two ranks.
`TrainingDriver` reads HDF5 files during the training, and the others load them first. "DDP-fused" has a fused AdamW.

The job "sleeping" shows the speed-up on many ranks: see `contenders/sleeping_job.py`.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from contenders import sleeping_job
from contenders.job import DDP_RANKS
from helpers.job_models import EPOCHS, JOBS, LR, dice_loss
from helpers.launch import CONTENDERS, PYTHON, figures, said, side_by_side
from helpers.paired import interleaved, medians
from helpers.quick import parse_with_quick

SLEEPING = "sleeping"
BASELINES = ("DDP", "DDP-fused")
COMPUTING_PROGRAMS = (*BASELINES, "fit", "loop", "driver")
VARIABLES = {"GLOO_SOCKET_IFNAME": "lo", "KERAS_BACKEND": "torch"}
MODEL_FILE = """\
from helpers.job_models import JOBS


def get_model():
    return JOBS[{job!r}].build()
"""


def run_driver(job: str, folder: Path) -> float:
    """Train by `TrainingDriver`, and return the last validation loss."""
    (folder / "net.py").write_text(MODEL_FILE.format(job=job))
    files = {"model": "net.py", "train-data": "train.h5", "val-data": "val.h5", "checkpoint": "saved", "output": "out"}
    flags = [f"--{flag}={folder / name}" for flag, name in files.items()]
    flags += f"--batch {JOBS[job].batch} --epochs {EPOCHS} --optimizer adamw --lr {LR} --checkpoint-interval 1".split()
    if JOBS[job].loss is dice_loss:
        flags += ["--loss", "helpers.job_models:dice_loss"]
    driver = [PYTHON, "-m", "nnlo.drivers.TrainingDriver", *flags]
    said(["mpirun", "-np", str(DDP_RANKS + 1), *driver], PYTHONPATH=str(CONTENDERS))
    [history] = folder.glob("out/*history.json")
    return float(json.loads(history.read_text())["epochs"][-1]["val_loss"])


def run_script(job: str, program: str, folder: Path) -> float:
    """Train by a program of `contenders/job.py`, and return the last validation loss."""
    command = [PYTHON, str(CONTENDERS / "job.py"), job, program, str(folder)]
    if program in BASELINES:
        if code := side_by_side([[*command, str(rank)] for rank in range(DDP_RANKS)], **VARIABLES):
            sys.exit(f"{' '.join(command)}: exit code {code}")
    else:
        said(["mpirun", "-np", str(DDP_RANKS + (program == "fit")), *command])
    return float(json.loads((folder / "loss.json").read_text()))


def time_computing(job: str, program: str, data: Path) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(shutil.copytree(data, name, dirs_exist_ok=True, copy_function=os.link))
        start = time.perf_counter()
        loss = run_driver(job, folder) if program == "driver" else run_script(job, program, folder)
        return {"seconds": time.perf_counter() - start, "loss": loss}


def time_sleeping(program: str, ranks: int, rows: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        script = [PYTHON, str(CONTENDERS / "sleeping_job.py"), program, str(rows), folder]
        return dict(figures(["mpirun", "-np", str(ranks), *script], **VARIABLES))


def measure(job: str, arguments: argparse.Namespace) -> dict[str, list[dict[str, float]]]:
    """Return the results of each round, for each chosen program that the job has."""
    known = sleeping_job.PROGRAMS if job == SLEEPING else COMPUTING_PROGRAMS
    programs = [program for program in known if program in arguments.programs]
    if job == SLEEPING:
        runs = {program: partial(time_sleeping, program, arguments.ranks, arguments.rows) for program in programs}
        return interleaved(runs, arguments.rounds)
    with tempfile.TemporaryDirectory() as data:
        JOBS[job].write_data(Path(data), arguments.steps or JOBS[job].steps)
        runs = {program: partial(time_computing, job, program, Path(data)) for program in programs}
        return interleaved(runs, arguments.rounds)


def print_table(jobs: dict[str, dict[str, list[dict[str, float]]]]) -> None:
    print("\n| job | program | seconds | speed relative to DDP | to DDP-fused | loss |")
    print("| --- " * 6 + "|")
    for job, rounds in jobs.items():
        results = medians(rounds)
        for program, result in results.items():
            seconds = result["seconds"]
            speeds = (f"{results[base]['seconds'] / seconds:.2f}" if base in results else "" for base in BASELINES)
            print(f"| {job} | {program} | {seconds:.1f} | {' | '.join(speeds)} | {result['loss']:.3f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    jobs = [*JOBS, SLEEPING]
    programs = list(dict.fromkeys([*COMPUTING_PROGRAMS, *sleeping_job.PROGRAMS]))
    parser.add_argument("--jobs", nargs="+", choices=jobs, default=jobs)
    parser.add_argument("--programs", nargs="+", choices=programs, default=programs)
    parser.add_argument("--steps", type=int, help="another number of steps in an epoch than a job has")
    parser.add_argument("--ranks", type=int, default=16, help='of the job "sleeping"')
    parser.add_argument("--rows", type=int, default=8192, help='the size of the training set of the job "sleeping"')
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    few = ["DDP", "fit", "loop", "driver"]
    arguments = parse_with_quick(parser, jobs=["unet", SLEEPING], programs=few, steps=2, ranks=2, rows=32)
    results = {job: measure(job, arguments) for job in arguments.jobs}
    print_table(results)
    if SLEEPING in results:
        print(f"\nOne process would sleep for {sleeping_job.count_sleep_seconds(arguments.rows):.1f} s.")
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
