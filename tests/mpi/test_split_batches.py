"""Split batches over real MPI, where every rank trains."""

from __future__ import annotations

from tests.mpi.bodies import bodies_test

test_split_batches = bodies_test("bodies_split_batches.py", ranks=(5,), seconds=90.0, sampled=True)
test_batch_shares = bodies_test("bodies_batch_shares.py", ranks=(3,), seconds=90.0, others=())
test_gathered_loss = bodies_test("bodies_gathered_loss.py", ranks=(3,), seconds=90.0, others=())
