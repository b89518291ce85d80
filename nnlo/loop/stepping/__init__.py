"""Implements `run.backward` and `optimizer.step`, with one class for each family of modes."""
