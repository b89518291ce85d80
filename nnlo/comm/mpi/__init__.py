"""The transport over MPI. Only `lifecycle` imports mpi4py."""
