"""Workers share a validation over real MPI."""

from __future__ import annotations

from tests.mpi.bodies import bodies_test

test_shared_validation = bodies_test("bodies_shared_validation.py", ranks=(3,), seconds=120.0, sampled=True)
