"""Asks Slurm about its settings and the allocation in which the supervisor runs, and requeues its job."""

from __future__ import annotations

import os
import re
import subprocess

from nnlo.errors import TrainingError

#: Seconds for one of Slurm's commands.
_TIMEOUT = 60.0
#: What `sinfo` has in the state of a node that cannot run a step; the star means that it does not respond.
_DEAD_STATES = ("down", "fail", "*")


def is_in_allocation() -> bool:
    return "SLURM_JOB_ID" in os.environ and "SLURM_JOB_NODELIST" in os.environ


def list_nodes() -> dict[str, int]:
    """The number of tasks on each node of the allocation."""
    names = _ask("scontrol", "show", "hostnames", os.environ["SLURM_JOB_NODELIST"]).split()
    tasks: list[int] = []
    for count, repeats in re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ.get("SLURM_TASKS_PER_NODE", "")):  # 4(x2),3
        tasks += [int(count)] * int(repeats or 1)
    return dict(zip(names, tasks or [1] * len(names), strict=False))


def find_dead_nodes(names: list[str]) -> set[str]:
    """Those of these nodes that Slurm has given up; none if it cannot be asked."""
    try:
        lines = _ask("sinfo", "--noheader", "--Node", f"--nodes={','.join(names)}", "--format=%N %T").splitlines()
    except TrainingError:
        return set()
    states = (line.partition(" ") for line in lines)
    return {name for name, _, state in states if any(word in state for word in _DEAD_STATES)}


def find_removed_nodes(names: list[str]) -> set[str]:
    """The nodes among `names` that Slurm has taken from the job, even if they are up again; none if it does not say."""
    try:
        nodes = ",".join(_describe_job("%N").split())
        current = _ask("scontrol", "show", "hostnames", nodes).split() if nodes else names
    except TrainingError:
        return set()
    return set(names).difference(current)


def list_steps() -> set[str] | None:
    """The ids of the steps that srun has started in this job, and that have not ended; None if Slurm does not say."""
    try:
        steps = _ask("squeue", "--noheader", "--steps", f"--jobs={_job_id()}", "--format=%i").split()
    except TrainingError:
        return None
    return {step for step in steps if step.rpartition(".")[2].isdigit()}  # not 7.batch, nor 7.TBD, which waits


def find_default_pmi() -> str:
    """The plugin that srun uses without `--mpi`; "none" if there is none, or if Slurm cannot be asked."""
    if chosen := os.environ.get("SLURM_MPI_TYPE"):
        return chosen
    try:
        found = re.search(r"^MpiDefault\s*= (\w+)", _ask("scontrol", "show", "config"), re.MULTILINE)
    except TrainingError:
        return "none"
    return found[1] if found else "none"


def is_suspended() -> bool:
    """Whether this process belongs to a Slurm job, and Slurm says that the job is suspended."""
    try:
        return is_in_allocation() and _describe_job("%T") in ("SUSPENDED", "STOPPED")
    except TrainingError:
        return False


def requeue() -> bool:
    """Requeue this job; returns False instead if it was cancelled, or Slurm is requeueing it already."""
    if _describe_job("%T") != "RUNNING":
        return False
    _ask("scontrol", "requeue", _job_id())
    return True


def _job_id() -> str:
    if "SLURM_ARRAY_TASK_ID" in os.environ:  # the last task has the number of the whole array
        return f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ['SLURM_ARRAY_TASK_ID']}"
    return os.environ["SLURM_JOB_ID"]


def _describe_job(field: str) -> str:
    return _ask("squeue", "--noheader", f"--jobs={_job_id()}", f"--format={field}").strip()


def _ask(*command: str) -> str:
    """The output of a command. Raises TrainingError if it fails."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise TrainingError(f"{' '.join(command)}: {error}") from None
    if done.returncode > 0:  # a requeued job's processes are ended by a signal, perhaps this one too
        raise TrainingError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout
