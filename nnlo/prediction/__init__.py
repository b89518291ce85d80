"""Prediction on all ranks: the inputs in chunks, and the outputs in the order of their rows."""
