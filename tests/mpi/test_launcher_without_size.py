"""Ranks that MPI joins are one job, also if their launcher does not say how many they are."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.mpi.launch import forking, launch

#: With -pmi-port, MPICH gives no size. This adds the variables of PALS with one rank on each host; MPI needs PMI_ID.
AS_PALS = 'export PALS_RANKID=$PMI_ID PALS_LOCAL_SIZE=1; unset MPI_LOCALRANKID MPI_LOCALNRANKS; exec "$@"'
SCRIPT = """
import os, subprocess, sys, nnlo, torch

torch.manual_seed(0)
x, y = torch.randn(16, 4, dtype=torch.float64), torch.randn(16, 1, dtype=torch.float64)
model, plain = torch.nn.Linear(4, 1).double(), torch.nn.Linear(4, 1).double()
plain.load_state_dict(model.state_dict())
torch.nn.functional.mse_loss(plain(x), y).backward()
run = nnlo.init(split_batches=True)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), batch_size=16)
model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=1), loader)
for epoch in run.epochs(1):
    for inputs, labels in loader:
        run.backward(torch.nn.functional.mse_loss(model(inputs), labels))
        optimizer.step()
run.finish()
torch.testing.assert_close(model.weight, plain.weight - plain.weight.grad)
child = "import sys, nnlo.comm; assert nnlo.comm.choose_comm(None) is None and 'mpi4py' not in sys.modules"
subprocess.run([sys.executable, "-c", child], check=True)
os.write(1, f"{len(inputs)} samples\\n".encode())
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ranks", [2, 1])
def test_the_ranks_share_a_batch_and_their_children_are_no_ranks(tmp_path: Path, ranks: int) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["bash", "-c", AS_PALS, "bash", *forking([sys.executable, "train.py"])]
    result = launch(ranks, command, flags=["-pmi-port"], cwd=tmp_path, forks=False)
    assert result.code == 0, result
    assert result.stdout.count(f"{16 // ranks} samples") == ranks, result


ALONE = """
import nnlo, pytest, torch
from mpi4py import MPI
from nnlo.errors import MpiFault

x, y = torch.randn(16, 4), torch.randint(2, (16,))
model = torch.nn.Linear(4, 2)
alone = {"comm": MPI.COMM_SELF, "verbose": False}
assert nnlo.fit(model, (x, y), epochs=1, **alone)["train_samples"] == 16
assert len(nnlo.predict(model, x, comm=MPI.COMM_SELF)) == 16
assert len(nnlo.search(lambda trial: trial.params["a"], {"a": (0.0, 1.0)}, trials=2, **alone).trials) == 2
assert len(nnlo.search(lambda: model, {"lr": [0.1, 0.2]}, (x, y), (x, y), trials=2, epochs=1, **alone).trials) == 2
run = nnlo.init(**alone)
assert run.is_main
run.finish()
for comm in (None, MPI.COMM_WORLD):
    with pytest.raises(MpiFault, match="comm=MPI.COMM_SELF"):
        nnlo.fit(model, (x, y), epochs=1, comm=comm)
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "variables",
    [
        {"PALS_RANKID": "1", "PALS_LOCAL_SIZE": "2"},
        {"FLUX_TASK_RANK": "0", "FLUX_JOB_SIZE": "2"},
        {"SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2"},
    ],
    ids=["PALS", "Flux", "srun"],
)
def test_a_task_that_mpi_has_not_joined_trains_alone_with_comm_self(tmp_path: Path, variables: dict) -> None:
    (tmp_path / "alone.py").write_text(ALONE)
    result = launch(None, "alone.py", env=variables, cwd=tmp_path)
    assert result.code == 0, result
