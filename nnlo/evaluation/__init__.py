"""Computes the loss and the metrics of a model on some data, on one rank or on several.

Validation, `nnlo.evaluate`, `--evaluate`, `--test-data` and `MPIManager.evaluate` all end here. The package is given a
model, data, a loss, metrics and the ranks, and knows nothing of a training.
"""
