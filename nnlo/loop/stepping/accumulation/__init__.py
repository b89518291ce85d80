"""Implements `Run.accumulate`: gradient accumulation over micro-batches, as one call of `Run.backward`."""
