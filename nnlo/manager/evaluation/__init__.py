"""Prepares the ranks, the model and the data for `nnlo.evaluation`, outside the steps of a training."""
