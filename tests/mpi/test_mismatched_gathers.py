"""Workers whose gathers do not match end the job with one line, although their tensors travel with their calls."""

import pytest

from tests.mpi.launch import launch

SCRIPT = """
import sys, torch, nnlo
from nnlo.runtime.launcher import launched_rank

way, fault, transport = sys.argv[1:]
steps = []

def step(model, batch):
    output = model(batch[0])
    results = [nnlo.gather(output), nnlo.gather(output.repeat(1, 4))]
    steps.append(len(output))
    is_odd_one = launched_rank() == 1 and len(steps) > 30
    if is_odd_one and fault == "further":
        nnlo.gather(output)
    return results[is_odd_one and fault == "other"].mean()

model = torch.nn.Linear(4, 2)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(400, 4)), 8)
options = {"split_batches": True, "transport": transport}
if way == "fit":
    nnlo.fit(model, loader, step=step, epochs=1, **options)
else:
    run = nnlo.init(**options)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for batch in loader:
        run.backward(step(model, batch))
        optimizer.step()
"""
ERRORS = {
    ("fit", "other"): "differentiate the results of different gathers",
    ("loop", "other"): "differentiate the results of different gathers",
    ("fit", "further"): "at different BatchNorm layers or calls of nnlo.gather()",
    ("loop", "further"): "worker 0 differentiates the result of a gather where worker 1 makes a collective call",
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["shm", "mpi"])
@pytest.mark.parametrize(("way", "fault"), ERRORS)
def test_the_job_ends_with_the_mismatch(tmp_path, way, fault, transport):
    (tmp_path / "train.py").write_text(SCRIPT)
    result = launch(3, [tmp_path / "train.py", way, fault, transport], cwd=tmp_path, timeout=60)
    assert result.code == 1, result
    assert ERRORS[way, fault] in result.stderr, result
