"""A script that keeps transformers' `TrainingArguments`, which start torch.distributed, runs on several ranks."""

from pathlib import Path

import pytest

from tests.mpi.launch import launch

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).parent / "scripts" / "kept_arguments.py"


@pytest.mark.sampled(1)
def test_the_script_trains_as_plain_torch(mpi, tmp_path):
    pytest.importorskip("accelerate")
    moment = "before" if mpi == "mpich" else "after"
    env = {"GLOO_SOCKET_IFNAME": "lo"}
    result = launch(2, [SCRIPT, moment], mpi=mpi, cwd=tmp_path, env=env, forks=False)  # the import sets the address
    assert result.code == 0, result
    assert "trained" in result.stdout, result
