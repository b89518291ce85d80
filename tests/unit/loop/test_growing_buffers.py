"""A loop may enlarge a large buffer in place, as in version 0.6.0."""

import subprocess
import sys

import pytest

SCRIPT = """
import nnlo, torch

model = torch.nn.Linear(2, 1)
model.register_buffer("bank", torch.zeros(1 << 20))
run = nnlo.init(verbose=False)
model, optimizer, loader = run.prepare(
    model, torch.optim.SGD(model.parameters(), 0.1), torch.utils.data.DataLoader(torch.ones(1, 2))
)
for epoch in run.epochs(2):
    for x in loader:
        run.backward(model(x).sum())
        optimizer.step()
    model.bank.GROW[-1] = 1
run.finish()
print(len(model.bank) - (1 << 20), int(model.bank.sum()))
"""


@pytest.mark.parametrize("call", ["resize_(len(model.bank) + 1)", "resize_as_(torch.empty(len(model.bank) + 1))"])
def test_a_script_enlarges_a_large_buffer_without_declaring_it(call, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.replace("GROW", call))
    job = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert job.stdout == "2 2\n", job.stderr
