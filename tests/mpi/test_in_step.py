"""Means within a step over real mpirun: several optimizers, and L-BFGS."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mpi.launch import launch

pytestmark = pytest.mark.slow

PROGRAM = """
from nnlo.comm import world_comm
from tests.support import closures as closure, manual_steps as manual

for transport in ("auto", "mpi"):
    options = {"comm": world_comm(), "mode": "allreduce", "transport": transport}
    manual.assert_same(manual.fit(x=manual.X[:40], **options)[0], manual.plain_loop(16, manual.X[:40]))
    closure.assert_same(closure.fit(**options)[0], closure.plain_loop()[0])
    assert manual.fit(**{**options, "mode": "easgd"})[0].isfinite().all()
closure.assert_same(closure.fit(data=closure.Shards("all"), **options)[0], closure.plain_loop(batches=(slice(10),))[0])
print("all equal", flush=True)
manual.fit(step=manual.step_by_data, **options)
"""


@pytest.mark.sampled(mpi="mpich")
def test_equals_plain_loops_and_unlike_calls_end_the_job(mpi: str, tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r}){PROGRAM}")
    result = launch(3, program, mpi=mpi, timeout=120)
    assert "all equal" in result.stdout, result.stderr
    assert result.code
    assert "rank 1 ends its step where rank 2 steps optimizer 0" in result.stderr
