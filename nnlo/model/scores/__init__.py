"""Metrics that are computed over a whole data set, and not averaged over its batches."""
