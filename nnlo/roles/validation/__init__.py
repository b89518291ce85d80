"""Validation: when it is due, and evaluating a copy of the weights on rank 0, with the help of waiting workers."""
