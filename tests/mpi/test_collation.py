"""`collate_whole`, and the reading of micro-batches, on real ranks."""

from __future__ import annotations

from tests.mpi.bodies import bodies_test

test_collate_whole = bodies_test("bodies_collate_whole.py", ranks=(3,), seconds=90.0, others=())
test_micro_batch_data = bodies_test("bodies_micro_batch_data.py", ranks=(3,), seconds=90.0, others=())
