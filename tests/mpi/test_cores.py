"""A rank trains on the cores that it was given."""

import sys

import pytest

from nnlo.runtime.threads import allowed_cores, count_hyperthreads
from tests.mpi.launch import launch

CORES = allowed_cores()
PHYSICAL = round(len(CORES) / count_hyperthreads(CORES))
SCRIPT = """
import os
del os.environ["OMP_NUM_THREADS"]
import nnlo, torch

seen = []
model = torch.nn.Linear(1, 1)
model.register_forward_hook(lambda *_: seen.append((torch.get_num_threads(), len(os.sched_getaffinity(0)))))
nnlo.fit(model, (torch.ones(4, 1), torch.ones(4, 1)), loss="mse", epochs=1, split_batches=True, verbose=False)
os.write(1, b"%d %d\\n" % seen[-1])
"""

pytestmark = pytest.mark.skipif(PHYSICAL < 2 or sys.platform != "linux", reason="needs two cores, and Linux")


def train(ranks, folder, **variables):
    """The threads of each rank, and the cores of its main thread."""
    (folder / "train.py").write_text(SCRIPT)
    result = launch(ranks, [sys.executable, "train.py"], cwd=folder, env=variables, forks=False)
    assert result.code == 0, result
    return [tuple(map(int, line.split())) for line in result.stdout.splitlines()]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("variables", [{"OMP_PLACES": "cores"}, {"OMP_PROC_BIND": "true"}, {}])
def test_the_only_rank_has_a_thread_for_each_physical_core(tmp_path, variables):
    ((threads, _),) = train(1, tmp_path, **variables)
    assert threads == PHYSICAL


@pytest.mark.sweep
def test_unbound_ranks_are_not_all_pinned_to_the_first_place(tmp_path):
    assert train(2, tmp_path, OMP_PROC_BIND="true") == [(PHYSICAL // 2, len(CORES))] * 2
