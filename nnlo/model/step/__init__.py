"""Runs a model on a batch: for a gradient, or for an evaluation."""
