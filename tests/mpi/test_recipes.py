"""A user's own recipe in the default mode, over real MPI."""

from tests.mpi.bodies import bodies_test

test_recipes = bodies_test("bodies_recipes.py", ranks=(5,), seconds=90.0, others=())
