"""The parameter server pattern: the master, its workers, and aggregators between them.

A message is an `Arena` (`tensors/flat.py`) that begins with a `Header` (`comm/messages.py`). It travels on a `Channel`,
which the `Transport` opens to one rank: through `comm/mpi/`, through `comm/shm/` on the same host, or through
`comm/virtual/`.
"""
