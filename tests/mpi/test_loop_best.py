"""A custom loop whose scored weights no worker has copied is refused."""

from tests.mpi.launch import launch

SCRIPT = """
import torch, nnlo

with nnlo.init(restore_best_weights=True, verbose=False) as run:
    model = torch.nn.Linear(2, 1)
    model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for step in run.steps(3):
        if run.worker == 1:
            run.log(val_loss=step)
        run.backward(model(torch.ones(2)).sum())
        optimizer.step()
"""


def test_a_loop_that_validates_first_has_to_log_on_the_first_worker(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    result = launch(2, [str(tmp_path / "train.py")], cwd=tmp_path, timeout=60)
    assert result.code == 1, result
    assert "logs val_loss, which only other workers have logged: log it on the first worker too" in result.stderr
