"""Ranks that call a user's function together, and go on after an exception on any of them. Its modules load MPI."""
