"""Flat tensors, and the operations on them."""
