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


@pytest.mark.parametrize("ranks", [2, 1])
def test_the_ranks_share_a_batch_and_their_children_are_no_ranks(tmp_path: Path, ranks: int) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["bash", "-c", AS_PALS, "bash", *forking([sys.executable, "train.py"])]
    result = launch(ranks, command, flags=["-pmi-port"], cwd=tmp_path, forks=False)
    assert result.code == 0, result
    assert result.stdout.count(f"{16 // ranks} samples") == ranks, result
