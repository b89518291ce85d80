"""Workers of unequal speed over real MPI."""

from __future__ import annotations

from tests.mpi.bodies import bodies_test

test_unequal = bodies_test("bodies_unequal.py", ranks=(9,), seconds=90.0, others=())
