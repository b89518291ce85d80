"""Custom loops that are composed of common habits, on one to five real ranks, against plain torch."""

from tests.mpi.bodies import bodies_test

#: The odd seeds, and two that take half a minute each.
SWEEPS = r"body_a_composed_loop\[(\d*[13579]|42|48)\]"

test_habits = bodies_test("bodies_habits.py", ranks=(3,), seconds=90.0, others=(), sweeps=SWEEPS)
test_split = bodies_test("bodies_loop_split.py", ranks=(5,), seconds=90.0, others=(), sweeps=SWEEPS)
