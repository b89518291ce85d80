"""Runs a step on micro-batches, with the result of the whole batch. Only a run with `micro_batch` imports this."""
