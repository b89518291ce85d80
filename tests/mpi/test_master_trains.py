"""Rank 0 as a worker beside the coordinator, over real MPI."""

from __future__ import annotations

from tests.mpi.bodies import bodies_test

test_master_trains = bodies_test("bodies_master_trains.py", ranks=(3,), seconds=60.0, sampled=True)
