"""Datasets and DataLoaders of torch, and arrays in memory: their order, their batches and their loader processes."""
