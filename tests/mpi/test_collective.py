"""Collectives over real MPI, whose parts start while a backward pass runs."""

from __future__ import annotations

from tests.mpi.bodies import bodies_test

test_collective = bodies_test("bodies_collective.py", ranks=(5,), seconds=60.0, sampled=True)
test_slices = bodies_test("bodies_slices.py", ranks=(4,), seconds=60.0, sampled=True)
