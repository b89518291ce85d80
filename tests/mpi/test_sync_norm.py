"""BatchNorm over the global batch in custom loops, under real mpirun."""

from tests.mpi.bodies import bodies_test

test_own_loops = bodies_test("bodies_sync_norm.py", ranks=(3,), seconds=120.0, others=())
