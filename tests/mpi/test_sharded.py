"""Models that torch distributes, over real MPI."""

from tests.mpi.bodies import bodies_test

test_sharded = bodies_test("bodies_sharded.py", ranks=(4,), seconds=60.0, others=())
