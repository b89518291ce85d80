"""One SIGTERM to all processes of a job, as batch systems send it, is one request to save and stop."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from nnlo.runtime.mpi_library import DAEMONS
from nnlo.runtime.status import read_status
from tests.mpi.launch import IMPLEMENTATIONS, Job, available, forking

SCRIPT = """
import sys, time, nnlo, torch
from pathlib import Path
from torch.utils.data import DataLoader, TensorDataset

def step(model, batch):
    time.sleep(float(sys.argv[2]))
    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

class Announces(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        Path("trains").touch()

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = DataLoader(TensorDataset(torch.randn(16, 4), torch.randn(16, 1)), 8, num_workers=1, persistent_workers=True)
options = {"split_batches": True, "checkpoint": "cp", "checkpoint_interval": 100000}
if sys.argv[1] == "fit":
    nnlo.fit(model, loader, step=step, epochs=100000, callbacks=[Announces()], **options)
else:
    run = nnlo.init(**options)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
    for epoch in run.epochs(100000):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(step(model, batch))
            optimizer.step()
        Path("trains").touch()
"""


def terminate(processes: list[int]) -> None:
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def list_processes(job: Job) -> tuple[list[int], list[int]]:
    """Those of the launcher, and the ranks with their children."""
    launchers, ranks = [], []
    for pid in job.processes():
        with suppress(psutil.Error):
            (launchers if psutil.Process(pid).name() in DAEMONS else ranks).append(pid)
    assert launchers and ranks
    return launchers, ranks


def test_copies_of_sigterm_until_the_very_end_cost_neither_the_checkpoint_nor_the_exit_code(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    with Job(2, ["train.py", "loop", "0.05"], cwd=tmp_path, forks=False) as job:
        job.wait_until((tmp_path / "trains").exists, timeout=180)
        launchers, ranks = list_processes(job)
        terminate(launchers)
        job.wait_until(lambda: terminate(left := list(set(ranks) & set(job.processes()))) or not left)
        result = job.finish()
    assert result.code == 85, result
    assert (tmp_path / "cp" / read_status(tmp_path / "cp")["checkpoint"]).is_dir()


@pytest.mark.sweep
@pytest.mark.parametrize("number", range(20))
@pytest.mark.parametrize(
    ("library", "prefix", "seconds", "code"),
    [("mpich", [], 0.2, 85), ("openmpi", [], 0.01, 1), ("openmpi", ["env", "--block-signal=TERM"], 0.2, 85)],
    ids=["mpich", "openmpi", "openmpi-blocked"],
)
def test_sigterm_to_all_processes_leaves_a_checkpoint(
    tmp_path: Path, library: str, prefix: list[str], seconds: float, code: int, number: int
) -> None:
    """Ten delays from 0 to 200 ms, in both orders. Open MPI's mpirun kills after half a second, so steps are short."""
    if library not in available():
        pytest.skip(f"{library} is not installed")
    (tmp_path / "train.py").write_text(SCRIPT)
    chosen = IMPLEMENTATIONS[library]
    program = forking(["train.py", "fit" if number % 4 < 2 else "loop", str(seconds)])
    command = [*prefix, chosen.mpirun, "-np", "2", *chosen.flags, *program]
    with Job(None, command, mpi=library, cwd=tmp_path, forks=False) as job:
        job.wait_until((tmp_path / "trains").exists)
        launchers, ranks = list_processes(job)
        first, second = (launchers, ranks) if number % 2 else (ranks, launchers)
        terminate(first)
        time.sleep(0.2 * (number // 2) / 9)
        terminate(second)
        result = job.finish()
    status = read_status(tmp_path / "cp")
    print(f"{library} {prefix}: exit code {result.code}, status {status.get('exit_code')}, {status.get('checkpoint')}")
    assert status.get("checkpoint") and (tmp_path / "cp" / status["checkpoint"]).is_dir(), result
    assert result.code in (code, 85), result
