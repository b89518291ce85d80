"""Without a checkpoint folder, a signal to one of several processes leaves a checkpoint that the next job uses up."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mpi.launch import Job

SCRIPT = """
import signal, sys, nnlo, torch
from torch.utils.data import DataLoader, TensorDataset

form, mode, *restore = sys.argv[1:]
options = {"output": "out", "seed": 1, "mode": mode, "verbose": False, **({"restore": restore[0]} if restore else {})}
steps = 0

def step(model, batch):
    global steps
    steps += 1
    if steps == 5 and nnlo.rank() == 1 and not restore:
        signal.raise_signal(signal.SIGTERM)
    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = DataLoader(TensorDataset(torch.randn(100, 4), torch.randn(100, 1)), 10)
if form == "fit":
    history = nnlo.fit(model, loader, step=step, epochs=10, **options)
else:
    with nnlo.init(**options) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
        for epoch in run.epochs(10):
            for batch in loader:
                optimizer.zero_grad()
                run.backward(step(model, batch))
                optimizer.step()
    history = run.finish()
assert len(history["epochs"]) == 10 and history["restored"][0]["samples"] > 0
"""


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("form", "mode"), [("fit", "downpour"), ("loop", "allreduce")])
def test_a_signalled_job_resumes_from_beside_its_output(form: str, mode: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    with Job(3, ["train.py", form, mode], cwd=tmp_path) as job:
        result = job.finish()
    assert result.code == 85, result
    (folder,) = (tmp_path / "out").glob("*_checkpoint")
    assert str(folder) in result.stderr
    with Job(3, ["train.py", form, mode, str(folder)], cwd=tmp_path) as job:
        result = job.finish()
    assert result.code == 0, result
    assert not list((tmp_path / "out").glob("*_checkpoint*"))
