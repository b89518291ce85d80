"""Evaluating a copy of the weights: on rank 0, and with the help of workers that would wait for it."""
