"""Lets a loss, or other code in a step, see the global batch: all workers' samples, of the effective batch size."""
