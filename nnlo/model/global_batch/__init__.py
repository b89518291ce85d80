"""Gives a loss, or any code within a step, the rows of the global batch."""
